"""Requests to servers that tests have started. No proxy of the environment is asked."""

import urllib.error
import urllib.request

_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def ask(url, body=None, timeout_s=30.0, method=None, **headers):
    """(status, text); (0, "") if nobody answers."""
    request = urllib.request.Request(url, body, headers, method=method)
    try:
        with _OPENER.open(request, timeout=timeout_s) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as answer:
        return answer.code, answer.read().decode()
    except OSError:
        return 0, ""


def metric(endpoint, name):
    """name: with its labels, if it has any."""
    lines = ask(f"http://{endpoint}/metrics")[1].splitlines()
    return float(next(line for line in lines if line.startswith(f"{name} ")).rpartition(" ")[2])
