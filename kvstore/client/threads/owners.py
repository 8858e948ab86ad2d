"""Tells from the call stack whether a caller is inside a `with` block.

Threads and tasks do not identify a caller: pools reuse threads, generators move between them, and wait_for() creates
tasks. A frame belongs to exactly one call of one function.
"""

from types import FrameType


def stack_of(frame: FrameType | None) -> list[FrameType]:
    """Returns the frame and the frames of its callers. Only the thread that runs the frame may call this function."""
    frames = []
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames
