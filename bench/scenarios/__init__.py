"""The benchmarks themselves: each module or package measures one subject."""
