"""The client API, independent of the transport: validates requests and returns encoded responses."""
