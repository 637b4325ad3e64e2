"""`make figures`, which measures the published figures and writes their pages and plots."""
