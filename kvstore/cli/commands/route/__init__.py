"""The commands of `kvctl route`: one module for each kind of proxy."""
