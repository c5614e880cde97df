"""Each feature through its public interface, against a real broker. One folder for a subject."""
