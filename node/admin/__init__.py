"""The services that a node offers to operators, the controller and Prometheus."""
