"""What the commands of the fast path do. Unlike the modules in commands/, these can be loaded without click."""
