/* Loops over batch headers, for `storage.records.runs` and `storage.log.committed_view`. */

#include "headers.h"

#define MIN_RUN_BATCHES 4
#define MAX_RUN_OFFSETS (1 << 20)
#define MIN_RECORD_BYTES 7
#define CODECS 5
#define NEWEST_BATCHES 16
#define PRODUCER_SLOTS 1021
/* For more, `crc32c` would release the GIL, and the Python code makes fewer copies. */
#define MAX_VIEW_BATCH_BYTES (32 << 10)

/* Return true if a batch may be part of a run. With `peek`, these are the rules of `check_batch`. */
static bool is_ordinary(const Batch *batch)
{
    int64_t attributes = number_at(batch->start + 21, 2);
    int64_t codec = attributes & CODEC_MASK, body = batch->size - HEADER_SIZE;
    if (attributes & ~(CODEC_MASK | LOG_APPEND_TIME_FLAG) || codec >= CODECS ||
        number_at(batch->start + 51, 2) == ONE_GROUP_EPOCH)
        return false;
    if (batch->count == 0)
        return body == 0 && codec == 0;
    return codec != 0 || batch->count * MIN_RECORD_BYTES <= body;
}

/* Count the batches of the run, which begins and ends with one that has records. */
static Py_ssize_t count_batches(Chain chain, int64_t end_offset)
{
    Batch batch;
    Py_ssize_t seen = 0, count = 0;
    while (peek(&chain, &batch) && chain.offset + batch.last_delta < end_offset &&
           is_ordinary(&batch) && (seen > 0 || batch.count > 0)) {
        seen++;
        count = batch.count > 0 ? seen : count;
        advance(&chain, &batch);
    }
    return count;
}

/* Write the positions of each producer's newest batches so that they end at `end`, and return their
 * start. Producers that share a slot restart each other's count, which only adds older batches. */
static int64_t *find_newest(const char *data, const int64_t *positions, Py_ssize_t count,
                            int64_t *end)
{
    struct {
        int64_t id, seen;
    } slots[PRODUCER_SLOTS] = {{0, 0}};
    while (count-- > 0) {
        int64_t id = number_at(data + positions[count] + 43, 8);
        size_t slot = (uint64_t)id % PRODUCER_SLOTS;
        slots[slot].seen = slots[slot].id == id ? slots[slot].seen + 1 : 1;
        slots[slot].id = id;
        if (id != -1 && slots[slot].seen <= NEWEST_BATCHES)
            *--end = positions[count];
    }
    return end;
}

static PyObject *describe_run(Chain chain, Py_ssize_t count)
{
    Py_ssize_t rows = count + 1, column_bytes = rows * (Py_ssize_t)sizeof(int64_t);
    int64_t *positions = PyMem_Malloc(4 * (size_t)column_bytes);
    if (positions == NULL)
        return PyErr_NoMemory();
    int64_t *offsets = positions + rows, *max_before = offsets + rows, *end = max_before + 2 * rows;
    const char *data = chain.in.next;
    long long records = 0, first_time = -1, max_time = -1;
    Batch batch;
    Py_ssize_t i = 0;
    chain.crc32c = Py_None;
    for (;; i++) {
        positions[i] = chain.in.next - data;
        offsets[i] = chain.offset;
        max_before[i] = max_time;
        if (i == count || !peek(&chain, &batch))
            break;
        int64_t first = number_at(batch.start + 27, 8), last = number_at(batch.start + 35, 8);
        first_time = first >= 0 && (first_time < 0 || first < first_time) ? first : first_time;
        max_time = last > max_time ? last : max_time;
        records += batch.count;
        advance(&chain, &batch);
    }
    PyObject *result = NULL;
    if (i == count) {
        int64_t *newest = find_newest(data, positions, count, end);
        result = Py_BuildValue(
            "(LLLiiLLLiiiL)(y#y#y#y#)", (long long)offsets[0], (long long)positions[count],
            (long long)chain.epoch, 0, 0, (long long)(chain.offset - offsets[0] - 1), first_time,
            max_time, -1, -1, -1, records, (char *)positions, column_bytes, (char *)offsets,
            column_bytes, (char *)max_before, column_bytes, (char *)newest,
            (Py_ssize_t)((char *)end - (char *)newest));
    }
    PyMem_Free(positions);
    return result;
}

/* find_run(data, position, max_bytes, end_offset, crc32c)
 * -> (the fields of a BatchHeader, the four columns of a Run) */
PyObject *ringlog_find_run(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    Py_buffer data;
    int64_t position, max_bytes, end;
    if (!check_argument_count(nargs, 5) || !integer_of(args[1], 0, INT64_MAX, &position) ||
        !integer_of(args[2], 0, INT32_MAX, &max_bytes) || !integer_of(args[3], 0, INT64_MAX, &end) ||
        PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE) != 0)
        return decline();
    PyObject *result = NULL;
    int64_t size = Py_MIN(data.len - position, max_bytes);
    if (size >= MIN_RUN_BATCHES * HEADER_SIZE) {
        const char *at = (const char *)data.buf + position;
        Chain chain = {{at, at + size}, number_at(at, 8), number_at(at + 12, 4), Py_None};
        bool is_valid = chain.offset >= 0 && chain.offset <= MAX_BASE;
        end = is_valid ? Py_MIN(end, chain.offset + MAX_RUN_OFFSETS) : INT64_MIN;
        /* The headers come first, so that a lone batch's CRC is not computed twice. */
        Py_ssize_t count = count_batches(chain, end);
        if (count >= MIN_RUN_BATCHES && args[4] != Py_None) {
            chain.crc32c = args[4];
            count = count_batches(chain, end);
        }
        if (count >= MIN_RUN_BATCHES && !PyErr_Occurred())
            result = describe_run(chain, count);
    }
    PyBuffer_Release(&data);
    return result ? result : decline();
}

static void put_number(char *at, int size, int64_t number)
{
    for (int i = 0; i < size; i++)
        at[i] = (char)((uint64_t)number >> 8 * (size - 1 - i));
}

static bool put_crc(char *batch, int64_t size, PyObject *crc32c)
{
    int64_t crc;
    if (!crc_of(batch, size, crc32c, &crc))
        return false;
    put_number(batch + 17, 4, crc);
    return true;
}

/* Return the size of the batch at `at`, or 0 unless it is complete. */
static int64_t size_at(const char *at, const char *end)
{
    if (end - at < HEADER_SIZE || at[16] != MAGIC)
        return 0;
    int64_t size = PREFIX_SIZE + number_at(at + 8, 4);
    return size >= HEADER_SIZE && size <= end - at ? size : 0;
}

/* stamp_batches(data, epoch, crc32c) -> a copy with that leader epoch.
 * Unless `crc32c` is None, the batches also lose their producer ids. */
PyObject *ringlog_stamp_batches(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    Py_buffer data;
    int64_t epoch, size;
    if (!check_argument_count(nargs, 3) || !integer_of(args[1], INT32_MIN, INT32_MAX, &epoch) ||
        PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE) != 0)
        return decline();
    PyObject *copy = PyBytes_FromStringAndSize(data.buf, data.len);
    PyBuffer_Release(&data);
    if (copy == NULL)
        return NULL;
    char *at = PyBytes_AsString(copy), *end = at + PyBytes_Size(copy);
    for (; (size = size_at(at, end)) > 0; at += size) {
        put_number(at + 12, 4, epoch);
        if (args[2] != Py_None && number_at(at + 43, 8) != -1) {
            memset(at + 43, 0xFF, 14); /* the id, the epoch and the sequence are all -1 */
            if (!put_crc(at, size, args[2]))
                break;
        }
    }
    if (at == end)
        return copy;
    Py_DECREF(copy);
    return decline();
}

typedef enum { COMMITTED, ABORTED, LOST, FAILED } Outcome;

static Outcome outcome_of(const char *batch, PyObject *outcome_at)
{
    int64_t attributes = number_at(batch + 21, 2);
    if (!(attributes & TRANSACTIONAL_FLAG))
        return COMMITTED;
    if (attributes & CONTROL_FLAG)
        return ABORTED;
    if (outcome_at == Py_None)
        return COMMITTED;
    PyObject *name = PyObject_CallFunction(outcome_at, "LL", (long long)number_at(batch + 43, 8),
                                           (long long)number_at(batch, 8));
    static const char *const names[] = {"committed", "aborted", "lost"};
    Outcome outcome = name != NULL && PyUnicode_Check(name) ? COMMITTED : FAILED;
    while (outcome < FAILED && PyUnicode_CompareWithASCIIString(name, names[outcome]) != 0)
        outcome++;
    Py_XDECREF(name);
    return outcome;
}

/* The hidden batches that the next empty batch will cover. COMMITTED means that there are none. */
typedef struct {
    Outcome outcome;
    int64_t begin, epoch;
} Gap;

static bool end_gap(Output *out, Gap *gap, int64_t end, PyObject *crc32c)
{
    if (gap->outcome == COMMITTED)
        return true;
    if (end <= gap->begin || end - gap->begin > INT32_MAX)
        return false;
    char *at = out->data + out->size;
    memset(at, 0xFF, HEADER_SIZE); /* no timestamps and no producer */
    put_number(at, 8, gap->begin);
    put_number(at + 8, 4, HEADER_SIZE - PREFIX_SIZE);
    put_number(at + 12, 4, gap->epoch);
    at[16] = MAGIC;
    put_number(at + 21, 2, gap->outcome == LOST ? LOST_FLAG : 0);
    put_number(at + 23, 4, end - gap->begin - 1);
    put_number(at + 57, 4, 0);
    out->size += HEADER_SIZE;
    gap->outcome = COMMITTED;
    return put_crc(at, HEADER_SIZE, crc32c);
}

/* The view fits in the size of the input, because an empty batch replaces at least one header. */
static bool write_view(Output *out, Input in, int64_t offset, int64_t next_offset,
                       PyObject *outcome_at, PyObject *crc32c)
{
    Gap gap = {COMMITTED, 0, 0};
    for (int64_t size; (size = size_at(in.next, in.end)) > 0; in.next += size) {
        int64_t base = number_at(in.next, 8), epoch = number_at(in.next + 12, 4);
        Outcome outcome = outcome_of(in.next, outcome_at);
        bool is_new_crc = outcome == COMMITTED && in.next[22] & TRANSACTIONAL_FLAG;
        if (base < 0 || outcome == FAILED || (is_new_crc && size > MAX_VIEW_BATCH_BYTES))
            return false;
        if ((outcome != gap.outcome || epoch != gap.epoch) && !end_gap(out, &gap, base, crc32c))
            return false;
        if (outcome != COMMITTED) {
            if (gap.outcome == COMMITTED)
                gap = (Gap){outcome, Py_MAX(offset, base), epoch};
            continue;
        }
        char *copy = out->data + out->size;
        put_bytes(out, (Field){in.next, (Py_ssize_t)size});
        if (is_new_crc) {
            copy[22] ^= TRANSACTIONAL_FLAG;
            if (!put_crc(copy, size, crc32c))
                return false;
        }
    }
    return in.next == in.end && end_gap(out, &gap, next_offset, crc32c);
}

/* view_batches(data, offset, next_offset, outcome_at, crc32c) -> the committed view.
 * `outcome_at` is None if all transactions have committed. */
PyObject *ringlog_view_batches(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    Py_buffer data;
    int64_t offset, next_offset;
    if (!check_argument_count(nargs, 5) || !integer_of(args[1], 0, INT64_MAX, &offset) ||
        !integer_of(args[2], 0, INT64_MAX, &next_offset) ||
        PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE) != 0)
        return decline();
    Input in = {data.buf, (const char *)data.buf + data.len};
    Output out = {PyMem_Malloc((size_t)data.len), 0};
    PyObject *view = NULL;
    if (out.data != NULL && write_view(&out, in, offset, next_offset, args[3], args[4]))
        view = PyBytes_FromStringAndSize(out.data, (Py_ssize_t)out.size);
    PyMem_Free(out.data);
    PyBuffer_Release(&data);
    return view ? view : decline();
}
