// The site's application. Every page takes 0.2 s, and the process exits on SIGTERM without finishing its requests.
//
// Usage: node application.js NAME PORT SWITCHES. The application's behavior depends on the files in SWITCHES:
//   NAME.broken    every response has the status 500
//   NAME.crashes   the process exits with status 1, also at its start
//   health-hangs   /healthz does not respond, as if it waited for a shared dependency
//   slow-exit      the port stays open for 0.1 s after the connections; in any exit, that takes an instant
const { existsSync } = require("fs");
const [name, port, switches] = process.argv.slice(2);
const isSet = (file) => existsSync(`${switches}/${file}`);

const server = require("http").createServer((request, response) => {
  request.resume();
  response.statusCode = isSet(`${name}.broken`) ? 500 : 200;
  response.setHeader("X-Instance", `${name} ${require("os").hostname()}`);
  if (request.url !== "/healthz") setTimeout(() => response.end(`${request.method} ${request.url}`), 200);
  else if (!isSet("health-hangs")) response.end("ok");
});
const crashIfSet = () => isSet(`${name}.crashes`) && process.exit(1);
crashIfSet();
setInterval(crashIfSet, 100);
server.listen(Number(port));

process.on("SIGTERM", () => {
  if (!isSet("slow-exit")) process.exit();
  server.closeAllConnections();
  setTimeout(() => process.exit(), 100);
});
