"""The server's HPACK decoder accepts and rejects the same blocks as the hpack package, with the same fields."""

from random import Random

import pytest
from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple, OversizedHeaderListError

from kvstore.transport.wire.frames import COMPRESSION_ERROR, ENHANCE_YOUR_CALM, ConnectionFault
from kvstore.transport.wire.header_decoder import HeaderDecoder

LIST_BYTES_MAX = 6_000
NAMES = (b":path", b":method", b"grpc-timeout", b"te", b"", b"n" * 130)


def random_block(random, encoder):
    if random.random() < 0.05:
        encoder.header_table_size = random.choice((0, 31, 100, 1_000, 4096))
    fields = []
    for _ in range(random.randrange(8)):
        size = random.choice((*range(10), 126, 127, 128, 255, 4_100 if random.random() < 0.1 else 900))
        field = random.choice(NAMES), random.choice((b"POST", b"trailers", random.randbytes(size)))
        fields.append(NeverIndexedHeaderTuple(*field) if random.random() < 0.1 else field)
    return encoder.encode(fields, huffman=random.random() < 0.5)


def corrupted(random, block):
    at = random.randrange(len(block) + 1)
    return (
        block[:at] + random.randbytes(random.randrange(2)) + random.choice((block[at + 1 :], block[at:], b""))
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_agrees_with_the_hpack_package(seed):
    random, accepted, rejected = Random(seed), 0, 0
    for _ in range(40):
        encoder, our_decoder, reference_decoder = (
            Encoder(),
            HeaderDecoder(LIST_BYTES_MAX),
            Decoder(LIST_BYTES_MAX),
        )
        for _ in range(30):
            block = random_block(random, encoder)
            if random.random() < 0.1:
                block = corrupted(random, block)
            table_before = (
                list(reference_decoder.header_table.dynamic_entries),
                reference_decoder.header_table_size,
            )
            try:
                expected = reference_decoder.decode(block, raw=True)
            except HPACKError as error:
                with pytest.raises(ConnectionFault) as fault:
                    our_decoder.decode(block)
                is_large = isinstance(error, OversizedHeaderListError)
                assert fault.value.code == (ENHANCE_YOUR_CALM if is_large else COMPRESSION_ERROR), block
                rejected += 1
                break
            assert our_decoder.decode(block) == expected, block
            table_after = (
                list(reference_decoder.header_table.dynamic_entries),
                reference_decoder.header_table_size,
            )
            assert our_decoder.has_table_changed or table_after == table_before
            accepted += 1
    assert accepted > 200 and rejected > 20


def test_an_integer_of_unbounded_length_is_rejected():
    with pytest.raises(ConnectionFault, match="an integer is too long"):
        HeaderDecoder(LIST_BYTES_MAX).decode(b"\xff" * 16_000)
