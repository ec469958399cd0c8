"""Random worlds that only the tests run. Unlike other test code, they are type-checked."""
