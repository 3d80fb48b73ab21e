module jangada/tests/testbed

go 1.27.0
