"""`max_age_s`: which deadline a block gets, which time counts against it, and the sweep that removes expired objects."""
