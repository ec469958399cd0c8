"""Real processes work under seeded faults, and a judge compares their records with the manual."""
