"""A seeded stateful test that mixes ringlog's features on real brokers.

- `model` says what each reader must and may see.
- `system` has the broker and its clients.
- `steps` has the operations. To cover a new feature, add a function with `@step` there.
- `checks` compares the system with the model.
- `open_transactions` leaves a transaction open across the steps.
- `standby` adds a second site, with its own steps and a comparison of the two.
- `backup` adds an object store, with checkpoints and restores.
- `sequence` draws and runs the steps of one seed.
"""
