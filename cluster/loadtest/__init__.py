"""The load test. Only the subpackage `runner` imports Locust and gevent."""
