"""Tests of the built-in proxy while an instance, the store or the proxy itself is briefly gone."""
