"""The site's application for gunicorn. Its pages are those of application.js, and each occupies a worker."""

import os
import socket
import time


def application(request, start_response):
    request["wsgi.input"].read()
    if request["PATH_INFO"] != "/healthz":
        time.sleep(float(os.environ["PAGE_S"]))
    page = f"{request['REQUEST_METHOD']} {request['PATH_INFO']}".encode()
    instance = f"{os.environ['NAME']} {socket.gethostname()}"
    start_response("200 OK", [("Content-Length", str(len(page))), ("X-Instance", instance)])
    return [page]
