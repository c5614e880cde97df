"""A rewind does what the guide to replay says."""


def test_a_rewind_repeats_dead_lettered_records_and_keeps_their_dead_letters(site):
    def run(*failing):
        def handle(record):
            if record.offset in failing:
                consumer.reject(record)

        with site.consumer("t", group_id="g") as consumer:
            consumer.run(handle, until_end=True)

    site.send([0, 1])
    run(0, 1)
    site.admin.reset_group("g", "t", "earliest")
    run(1)
    assert [int(one.value) for one in site.consumer().replay("t.g.dlq")] == [0, 1, 1]
