"""The web servers under test. Each responds with its VERSION, takes 0.3 s for a POST, and 2.8 s for /slow."""

import sys
from dataclasses import dataclass
from enum import Enum, auto

PYTHON_PAGE = """
import time
time.sleep(0.5)  # A reload lasts longer than two checks.
def page(method, path):
    time.sleep(2.8 if path == "/slow" else 0.3 if method == "POST" else 0)
    return b"VERSION"
"""
WSGI = f"""{PYTHON_PAGE}
def app(environ, start_response):
    start_response("200 OK", [])
    return [page(environ["REQUEST_METHOD"], environ["PATH_INFO"])]
"""
ASGI = f"""{PYTHON_PAGE}
async def app(scope, receive, send):
    body = page(scope["method"], scope["path"])
    await send(dict(type="http.response.start", status=200))
    await send(dict(type="http.response.body", body=body))
"""
DJANGO = f"""{PYTHON_PAGE}
from django.http import HttpResponse
from django.urls import re_path
urlpatterns = [re_path("", lambda request: HttpResponse(page(request.method, request.path)))]
"""
DJANGO_SETTINGS = """
SECRET_KEY, ROOT_URLCONF, ALLOWED_HOSTS = "test", "app", ["SITE"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
"""
NODE = """
const block = ms => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
block(500);
require("http").createServer((request, response) => {
  block(request.url == "/slow" ? 2800 : request.method == "POST" ? 300 : 0);
  response.end("VERSION");
}).listen(PORT, "127.0.0.1");
"""
GUNICORN = f"{sys.executable} -m gunicorn --bind 127.0.0.1:PORT app:app"
UVICORN = f"{sys.executable} -m uvicorn --port PORT app:app"


class Reload(Enum):
    """What makes a server load changed code."""

    NEVER = auto()
    ON_SAVE = auto()
    ON_SIGHUP = auto()


@dataclass(frozen=True)
class WebServer:
    command: str
    files: dict[str, str]
    reload: Reload = Reload.NEVER


WEB_SERVERS = {
    "gunicorn": WebServer(GUNICORN, {"app.py": WSGI}, Reload.ON_SIGHUP),
    "npm-start": WebServer(
        "npm start",
        {
            "app.js": NODE,
            "package.json": '{"scripts": {"start": "node app.js"}}',
            ".npmrc": "update-notifier=false",  # npm would contact its registry.
        },
    ),
    "uvicorn": WebServer(UVICORN, {"app.py": ASGI}),
    "uvicorn-reload": WebServer(f"{UVICORN} --reload", {"app.py": ASGI}, Reload.ON_SAVE),
    "django": WebServer(
        f"{sys.executable} -m django runserver --settings settings PORT",
        {"app.py": DJANGO, "settings.py": DJANGO_SETTINGS},
        Reload.ON_SAVE,
    ),
    "node-watch": WebServer("node --watch app.js", {"app.js": NODE}, Reload.ON_SAVE),
    "start-script": WebServer("sh start.sh", {"app.py": WSGI, "start.sh": f"{GUNICORN}\necho stopped\n"}),
}
