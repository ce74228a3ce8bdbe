"""The feature levels before and after an upgrade. They are equal until a change needs a new level."""

# The level of the commit that `build_old_binary` in scripts/test-long builds.
OLD_LEVEL = 5
# `FEATURE_LEVEL` in src/meta/feature.rs.
NEW_LEVEL = 6
