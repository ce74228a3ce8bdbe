apiVersion: v2
name: tidemark
description: A Tidemark server or cluster, with scheduled backups
type: application
# The chart's own version. The value `image` selects the version of Tidemark.
version: 0.1.0
