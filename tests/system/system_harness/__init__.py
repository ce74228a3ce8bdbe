"""What the testers share. It imports none of them, and has no model or checker."""
