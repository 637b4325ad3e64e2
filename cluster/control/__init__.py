"""The control plane: brings the cluster to the state that the meta group records.

It works in small, idempotent steps. plan.py and its helpers are pure, controller.py polls the nodes
and executes the plan, and admin.py and jobs.py implement the API.
"""
