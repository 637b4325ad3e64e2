"""Test impact analysis: records what each test executes, and chooses the tests for a change."""
