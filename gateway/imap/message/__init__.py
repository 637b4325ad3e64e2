"""Produces the FETCH data of a single message: body sections, ENVELOPE and BODYSTRUCTURE."""
