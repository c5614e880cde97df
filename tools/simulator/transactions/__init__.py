"""The cluster simulation with transactional workers, behind `ringlog simulate --transactions`."""
