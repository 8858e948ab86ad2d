"""Black-box checks of the store's guarantees: a workload, a recorder of its requests and responses, and checkers for
the recorded history. `kvctl check guarantees` and the tests use this package."""
