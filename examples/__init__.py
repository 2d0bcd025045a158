"""Scripts to run and to copy. The benchmarks import one of them."""
