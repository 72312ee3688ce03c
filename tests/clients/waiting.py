"""Awaiting conditions instead of sleeping."""

import contextlib
import functools
import time


def await_that(description, condition, seconds=60):
    """Returns the first true value of `condition()`; says what it last saw if
    there is none within the limit. An exception counts as not yet."""
    deadline, pause = time.monotonic() + seconds, 0.02
    while True:
        try:
            seen = condition()
        except Exception as error:  # a server that is starting refuses and resets
            seen = None
            last = f"{type(error).__name__}: {error}"
        else:
            last = repr(seen)
        if seen:
            return seen
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {seconds} s for {description}; last: {last}")
        time.sleep(pause)
        # Polling takes CPU time from the servers that it waits for.
        pause = min(pause * 1.1, 0.2)


def relisting(read):
    """Decorates a function that lists and reads the files of a running server. If the server
    removes a file in between, the function starts again, so it does not miss a renamed file."""

    @functools.wraps(read)
    def retrying(*arguments):
        for _ in range(100):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                return read(*arguments)
        return read(*arguments)

    return retrying
