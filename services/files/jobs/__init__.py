"""`ringlog produce --job`: recognize the files of earlier runs, and send their new rows."""
