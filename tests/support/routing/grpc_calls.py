"""Calls a gRPC target repeatedly, and prints each response: python -m tests.support.routing.grpc_calls TARGET"""

import sys
import time

import grpc

METHOD = "/test.Echo/Name"


def main():
    with grpc.insecure_channel(sys.argv[1]) as channel:
        call = channel.unary_unary(METHOD, bytes, bytes)
        while True:
            try:
                print(call(b"", timeout=10.0).decode(), flush=True)
            except grpc.RpcError as error:
                print(f"! {error.code().name} {error.details()}", flush=True)
            time.sleep(0.002)


if __name__ == "__main__":
    main()
