"""Users, roles and permissions, and the checks of requests against them."""
