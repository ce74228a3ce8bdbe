"""Rolling restarts behind a load balancer, as in a Kubernetes rollout."""
