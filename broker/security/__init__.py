"""Authorization: the broker's keys, who may do what, and what each request needs."""
