"""What the testers and benchmarks share. It imports none of them, and has no model or checker."""
