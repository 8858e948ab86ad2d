"""The simulated cluster as a web page: Python runs in the browser, and with it the code of raft/ that members run."""
