"""The parts of JMAP that do not depend on a data type (RFC 8620)."""
