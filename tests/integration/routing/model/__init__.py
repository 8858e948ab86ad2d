"""Routes and instances through changes of services, routers and the store."""
