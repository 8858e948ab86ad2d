"""Sends HTTP requests to servers that tests have started, ignoring the environment's proxy settings."""

import urllib.error
import urllib.request

_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(url, body=None, timeout_s=30.0, method=None, **headers):
    """Returns the status and text of the response, or (0, "") if the request fails without one."""
    request = urllib.request.Request(url, body, headers, method=method)
    try:
        with _OPENER.open(request, timeout=timeout_s) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as response:
        return response.code, response.read().decode()
    except OSError:
        return 0, ""


def metric(endpoint, name):
    """Returns the value of one sample. `name` includes the labels, if the sample has any."""
    lines = fetch(f"http://{endpoint}/metrics")[1].splitlines()
    return float(next(line for line in lines if line.startswith(f"{name} ")).rpartition(" ")[2])
