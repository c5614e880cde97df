/* Loops over small batches, for `storage.records.small_batches`.
 *
 * `storage.records.batch` describes the header. Both loops stop at the first batch that is large,
 * unusual or invalid, and leave it to the Python code. Checksums and decompression are calls to the
 * same libraries that the Python code uses. */

#include "headers.h"

#define JOINED_BYTES (256 << 10)
/* These three keep a joined record's varints within what `decode` reads. */
#define JOINED_OFFSETS (1 << 20)
#define MAX_TIME (INT64_C(1) << 50)
#define SHORT_TIME_BYTES 7
/* Larger deltas and a larger length add at most this many bytes to a record. */
#define MAX_GROWTH_BYTES 16

/* Read the arguments data, offset, epoch and crc32c. On success, the caller releases `data`. */
static bool open_chain(PyObject *const *args, Py_buffer *data, Chain *chain)
{
    if (!integer_of(args[1], 0, MAX_BASE, &chain->offset) ||
        !integer_of(args[2], INT32_MIN, INT32_MAX, &chain->epoch) ||
        PyObject_GetBuffer(args[0], data, PyBUF_SIMPLE) != 0)
        return false;
    chain->in = (Input){data->buf, (const char *)data->buf + data->len};
    chain->crc32c = args[3];
    return true;
}

/* pass_batches(data, offset, epoch, crc32c, end_offset)
 * -> (size in bytes, next offset, record count, size of the largest batch) */
PyObject *ringlog_pass_batches(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    Py_buffer data;
    Chain chain;
    Batch batch;
    int64_t end_offset;
    long long size = 0, count = 0, largest = 0;
    if (!check_argument_count(nargs, 5) || !integer_of(args[4], 0, INT64_MAX, &end_offset) ||
        !open_chain(args, &data, &chain))
        return decline();
    while (peek(&chain, &batch) && chain.offset + batch.last_delta < end_offset) {
        size += batch.size;
        count += batch.count;
        largest = batch.size > largest ? batch.size : largest;
        advance(&chain, &batch);
    }
    PyBuffer_Release(&data);
    if (size == 0 || PyErr_Occurred())
        return decline();
    return Py_BuildValue("LLLL", size, (long long)chain.offset, count, largest);
}

/* The records of a joined batch. Its base timestamp is 0. */
typedef struct {
    Output out;
    int64_t capacity, count, max_time;
} Joined;

static bool reserve(Joined *joined, int64_t more)
{
    int64_t needed = joined->out.size + more;
    if (needed <= joined->capacity)
        return true;
    char *larger = PyMem_Realloc(joined->out.data, 2 * (size_t)needed);
    if (larger == NULL)
        return false;
    joined->out.data = larger;
    joined->capacity = 2 * needed;
    return true;
}

/* Write a record whose key, value and headers are already encoded in `contents`. */
static inline void put_record(Output *out, int64_t time, int64_t delta, Field contents)
{
    Output head = {NULL, 1};
    put_varint(&head, time);
    put_varint(&head, delta);
    put_varint(out, head.size + contents.size);
    put_varint(out, 0); /* the attributes */
    put_varint(out, time);
    put_varint(out, delta);
    put_bytes(out, contents);
}

/* Validate a batch's uncompressed records, and add all of them or none. `shift` is the distance of
 * its base offset from that of the joined batch. */
static bool add_records(Joined *joined, const Batch *batch, Field records, int64_t shift)
{
    bool has_append_time = number_at(batch->start + 21, 2) & LOG_APPEND_TIME_FLAG;
    int64_t base_time = number_at(batch->start + (has_append_time ? 35 : 27), 8);
    if (base_time < -1 || base_time > MAX_TIME || batch->count > records.size ||
        !reserve(joined, records.size + batch->count * MAX_GROWTH_BYTES))
        return false;
    Input all = {records.data, records.data + records.size};
    Joined longer = *joined;
    int64_t previous = -1, headers_left = records.size;
    for (int64_t i = 0; i < batch->count; i++) {
        Field whole, key, value;
        int64_t attributes, time, delta;
        if (!read_field(&all, &whole) || whole.size < 0)
            return false;
        Input in = {whole.data, whole.data + whole.size};
        if (!read_raw(&in, 1, &attributes) || attributes != 0 ||
            !read_raw(&in, SHORT_TIME_BYTES, &time) || !read_count(&in, &delta) ||
            delta <= previous || delta > batch->last_delta)
            return false;
        Field contents = {in.next, in.end - in.next};
        if (!read_field(&in, &key) || !read_field(&in, &value) || !check_headers(&in, &headers_left))
            return false;
        previous = delta;
        time = has_append_time ? base_time : base_time + unzigzag(time);
        longer.max_time = time > longer.max_time ? time : longer.max_time;
        longer.count++;
        put_record(&longer.out, time, shift + delta, contents);
    }
    if (all.next != all.end)
        return false;
    *joined = longer;
    return true;
}

static bool add_batch(Joined *joined, const Batch *batch, int64_t shift, PyObject *decompress)
{
    int64_t attributes = number_at(batch->start + 21, 2);
    Field records = {batch->start + HEADER_SIZE, (Py_ssize_t)batch->size - HEADER_SIZE};
    if (attributes & ~(CODEC_MASK | LOG_APPEND_TIME_FLAG) ||
        number_at(batch->start + 51, 2) == ONE_GROUP_EPOCH ||
        shift + batch->last_delta >= JOINED_OFFSETS)
        return false;
    int codec = (int)(attributes & CODEC_MASK);
    if (codec == 0)
        return add_records(joined, batch, records, shift);
    if (batch->count == 0)
        return false;
    PyObject *plain = PyObject_CallFunction(decompress, "iy#", codec, records.data, records.size);
    bool is_added = plain != NULL && plain != Py_None && field_of(plain, &records) &&
                    add_records(joined, batch, records, shift);
    Py_XDECREF(plain);
    return is_added;
}

/* join_batches(data, offset, epoch, crc32c, decompress, enough_records)
 * -> (size in bytes, next offset, record count, max timestamp, the encoded records) */
PyObject *ringlog_join_batches(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    Py_buffer data;
    Chain chain;
    Batch batch;
    int64_t enough;
    if (!check_argument_count(nargs, 6) || !integer_of(args[5], 1, INT64_MAX, &enough) ||
        !open_chain(args, &data, &chain))
        return decline();
    Joined joined = {.max_time = -1};
    int64_t base_offset = chain.offset;
    long long size = 0;
    while (joined.count < enough && joined.out.size < JOINED_BYTES && peek(&chain, &batch) &&
           add_batch(&joined, &batch, chain.offset - base_offset, args[4])) {
        size += batch.size;
        advance(&chain, &batch);
    }
    PyObject *result = NULL;
    if (size > 0 && !PyErr_Occurred())
        result = Py_BuildValue("LLLLy#", size, (long long)chain.offset, (long long)joined.count,
                               (long long)joined.max_time, joined.out.data ? joined.out.data : "",
                               (Py_ssize_t)joined.out.size);
    PyMem_Free(joined.out.data);
    PyBuffer_Release(&data);
    return result ? result : decline();
}
