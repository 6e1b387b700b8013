"""Is the program of a worker: evaluates the jobs that its dispatcher sends. See `workers`."""

from __future__ import annotations

import importlib
import time

import msgspec
from spillway.dispatcher.mapping.mapper import Mapper
from spillway.dispatcher.mapping.mappers import Mappers
from spillway.dispatcher.mapping.parts import REQUEST, Step, Variables
from spillway.system.child import serve

COMPILED_CHARACTERS_MAX = 128 << 10  # of the steps that stay compiled, which count as its memory
_decode = msgspec.msgpack.Decoder(tuple[Step, bytes, Variables]).decode


def main() -> None:
    """Runs a worker."""
    Mapper(Step(REQUEST, (("body", "1"),)))  # what the engine needs once counts for no job
    importlib.import_module("jsonschema_rs")
    mappers = Mappers(COMPILED_CHARACTERS_MAX)

    def respond(job: bytes) -> bytes:
        step, content, variables = _decode(job)
        began = time.process_time()
        result = (mappers.get(step) or mappers.compile(step)).evaluate(content, variables)
        return msgspec.msgpack.encode((time.process_time() - began, result))

    serve(respond)


if __name__ == "__main__":
    main()
