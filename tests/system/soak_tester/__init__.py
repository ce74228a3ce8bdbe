"""A soak test of one server, with clients that disconnect at random."""
