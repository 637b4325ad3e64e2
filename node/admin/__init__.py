"""What operators, the controller and Prometheus ask of a node."""
