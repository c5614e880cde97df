"""`ringlog bench report`: measure the figures of the documentation, and write them into it."""
