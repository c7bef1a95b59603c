"""A simulated cluster: the real protocol cores in virtual time, with faults from one seed."""
