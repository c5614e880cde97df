/* The compiled form of `encoder.write_records`. `storage.records.codec` describes the format.
 *
 * Only exact lists, tuples, bytes and int are accepted. No Python code can therefore run between
 * the pass that computes the size and the pass that writes, and the input cannot change. */

#include "speedups.h"

#define MAX_DELTA (INT64_C(1) << 55)
#define PREFETCH_BYTES 512

enum { CONTENTS, PACKED, TIME_DELTAS, OFFSET_DELTAS, COLUMN_COUNT };

typedef struct {
    Field content;
    int64_t is_packed, time, offset, size;
} Row;

/* Leave `number` as it is if the column is None. */
static inline bool read_cell(PyObject *column, Py_ssize_t index, int64_t low, int64_t *number)
{
    return column == Py_None || integer_of(item_of(column, index), low, MAX_DELTA, number);
}

/* Output the part of a record that follows its length. */
static inline void put_body(Output *out, const Row *row)
{
    put_varint(out, 0); /* attributes */
    put_varint(out, row->time);
    put_varint(out, row->offset);
    if (row->is_packed) {
        put_bytes(out, row->content);
    } else {
        put_varint(out, -1); /* no key */
        put_field(out, row->content);
        put_varint(out, 0); /* no headers */
    }
}

/* Start loading a record. Another thread wrote it, so it is rarely in this processor's cache. */
static inline void prefetch(Field content)
{
    for (Py_ssize_t at = 0; at < content.size && at < PREFETCH_BYTES; at += CACHE_LINE_BYTES)
        __builtin_prefetch(content.data + at);
}

/* Fill `rows`. Return the size of the encoded records, or -1 to decline. */
static int64_t read_rows(PyObject *const *columns, Row *rows, Py_ssize_t count)
{
    Output total = {NULL, 0};
    for (Py_ssize_t i = 0; i < count; i++) {
        Row *row = &rows[i];
        *row = (Row){.offset = i};
        if (!field_of(item_of(columns[CONTENTS], i), &row->content) ||
            !read_cell(columns[PACKED], i, 0, &row->is_packed) ||
            !read_cell(columns[TIME_DELTAS], i, -MAX_DELTA, &row->time) ||
            !read_cell(columns[OFFSET_DELTAS], i, 0, &row->offset))
            return -1;
        Output body = {NULL, 0};
        put_body(&body, row);
        put_varint(&total, row->size = body.size);
        if ((total.size += body.size) > INT32_MAX)
            return -1;
    }
    return total.size;
}

/* encode(contents, packed, time_deltas, offset_deltas) */
PyObject *ringlog_encode(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    if (!check_argument_count(nargs, COLUMN_COUNT) || !is_sequence(args[CONTENTS]))
        return decline();
    Py_ssize_t count = Py_SIZE(args[CONTENTS]);
    for (int i = PACKED; i < COLUMN_COUNT; i++) {
        if (args[i] != Py_None && !(is_sequence(args[i]) && Py_SIZE(args[i]) == count))
            return decline();
    }
    Row *rows = PyMem_New(Row, (size_t)count);
    if (rows == NULL)
        return PyErr_NoMemory();
    int64_t size = read_rows(args, rows, count);
    PyObject *result = size < 0 ? NULL : PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (result != NULL) {
        Output out = {PyBytes_AsString(result), 0};
        for (Py_ssize_t i = 0; i < count; i++) {
            if (i + PREFETCH_ROWS < count)
                prefetch(rows[i + PREFETCH_ROWS].content);
            put_varint(&out, rows[i].size);
            put_body(&out, &rows[i]);
        }
    }
    PyMem_Free(rows);
    return result ? result : decline();
}

/* total_size(values, start, end): the total length of the bytes in `values[start:end]`. None counts
 * as empty. The Python code needs several passes, each of which misses the processor's cache. */
PyObject *ringlog_total_size(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    int64_t index, end, total = 0;
    if (!check_argument_count(nargs, 3) || !PyList_CheckExact(args[0]) ||
        !integer_of(args[1], 0, INT64_MAX, &index) || !integer_of(args[2], 0, Py_SIZE(args[0]), &end))
        return decline();
    for (; index < end; index++) {
        PyObject *value = PyList_GetItem(args[0], (Py_ssize_t)index);
        if (PyBytes_CheckExact(value))
            total += Py_SIZE(value);
        else if (value != Py_None)
            return decline();
    }
    return PyLong_FromLongLong(total);
}
