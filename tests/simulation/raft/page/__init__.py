"""The simulated cluster as a web page. Pyodide runs the same raft/ code in the browser that real members run."""
