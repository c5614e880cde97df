"""Run the handlers of `run` and `run_batches`: which record goes to which worker, and when."""
