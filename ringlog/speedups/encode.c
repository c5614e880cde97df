/* The compiled form of `storage.records.encoder`. `storage.records.codec` describes the format.
 *
 * Only exact lists, tuples, bytes, str and int are accepted. No Python code can therefore run
 * between the pass that computes the size and the pass that writes, and the input cannot change. */

#include "speedups.h"

#define MAX_DELTA (INT64_C(1) << 55)
#define MAX_TOTAL_BYTES INT32_MAX

/* Counts bytes, and also writes them if `data` is not NULL. */
typedef struct {
    char *data;
    int64_t size;
} Output;

static inline void put_varint(Output *out, int64_t number)
{
    uint64_t raw = number < 0 ? ~((uint64_t)number << 1) : (uint64_t)number << 1;
    do {
        if (out->data)
            out->data[out->size] = (char)((raw & 0x7F) | (raw > 0x7F ? 0x80 : 0));
        out->size++;
    } while (raw >>= 7);
}

static inline void put_field(Output *out, Field field)
{
    put_varint(out, field.size);
    if (out->data && field.size > 0)
        memcpy(out->data + out->size, field.data, (size_t)field.size);
    out->size += content_size(field);
}

static inline bool is_sequence(PyObject *object)
{
    return PyTuple_CheckExact(object) || PyList_CheckExact(object);
}

static inline PyObject *item_of(PyObject *sequence, Py_ssize_t index)
{
    return PyTuple_CheckExact(sequence) ? PyTuple_GetItem(sequence, index)
                                        : PyList_GetItem(sequence, index);
}

static inline bool header_at(PyObject *headers, Py_ssize_t index, Field *name, Field *value)
{
    PyObject *name_object, *value_object;
    return pair_of(item_of(headers, index), &name_object, &value_object) &&
           name_of(name_object, name) && field_of(value_object, value);
}

/* Return true if `columns[0]` is a sequence and each other column is None or just as long. */
static bool are_columns(PyObject *const *columns, int count)
{
    if (!is_sequence(columns[0]))
        return false;
    for (int i = 1; i < count; i++) {
        if (columns[i] != Py_None &&
            !(is_sequence(columns[i]) && Py_SIZE(columns[i]) == Py_SIZE(columns[0])))
            return false;
    }
    return true;
}

enum { VALUES, KEYS, HEADERS, TIME_DELTAS, OFFSET_DELTAS, COLUMN_COUNT };

/* Output the part of record `row` that follows its length. */
static inline bool put_body(Output *out, PyObject *const *columns, Py_ssize_t row)
{
    Field key = {"", -1}, value, name;
    int64_t time = 0, offset = row;
    PyObject *headers = columns[HEADERS] == Py_None ? NULL : item_of(columns[HEADERS], row);
    if (!field_of(item_of(columns[VALUES], row), &value) || (headers && !is_sequence(headers)))
        return false;
    if (columns[KEYS] != Py_None && !field_of(item_of(columns[KEYS], row), &key))
        return false;
    if (columns[TIME_DELTAS] != Py_None &&
        !integer_of(item_of(columns[TIME_DELTAS], row), -MAX_DELTA, MAX_DELTA, &time))
        return false;
    if (columns[OFFSET_DELTAS] != Py_None &&
        !integer_of(item_of(columns[OFFSET_DELTAS], row), 0, INT32_MAX, &offset))
        return false;
    put_varint(out, 0); /* attributes */
    put_varint(out, time);
    put_varint(out, offset);
    put_field(out, key);
    put_field(out, value);
    Py_ssize_t header_count = headers ? Py_SIZE(headers) : 0;
    put_varint(out, header_count);
    for (Py_ssize_t i = 0; i < header_count; i++) {
        if (out->size > MAX_TOTAL_BYTES || !header_at(headers, i, &name, &value))
            return false;
        put_field(out, name);
        put_field(out, value);
    }
    return true;
}

/* encode(values, keys, headers, time_deltas, offset_deltas) */
PyObject *ringlog_encode(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    if (!check_argument_count(nargs, COLUMN_COUNT) || !are_columns(args, COLUMN_COUNT))
        return decline();
    Py_ssize_t count = Py_SIZE(args[VALUES]);
    int64_t *sizes = PyMem_Calloc((size_t)count + 1, sizeof(int64_t));
    if (sizes == NULL)
        return PyErr_NoMemory();
    Output total = {NULL, 0};
    bool is_valid = true;
    for (Py_ssize_t row = 0; is_valid && row < count; row++) {
        Output body = {NULL, 0};
        is_valid = put_body(&body, args, row);
        put_varint(&total, sizes[row] = body.size);
        total.size += body.size;
        is_valid = is_valid && total.size <= MAX_TOTAL_BYTES;
    }
    PyObject *result = is_valid ? PyBytes_FromStringAndSize(NULL, (Py_ssize_t)total.size) : NULL;
    if (result != NULL) {
        Output out = {PyBytes_AsString(result), 0};
        for (Py_ssize_t row = 0; row < count; row++) {
            put_varint(&out, sizes[row]);
            put_body(&out, args, row);
        }
    }
    PyMem_Free(sizes);
    return result ? result : decline();
}

/* measure(values, keys, headers) -> (bytes of content, records with headers, headers) */
PyObject *ringlog_measure(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    if (!check_argument_count(nargs, HEADERS + 1) || !are_columns(args, HEADERS + 1))
        return decline();
    long long size = 0, with_headers = 0, header_count = 0;
    for (Py_ssize_t row = 0; row < Py_SIZE(args[VALUES]); row++) {
        Field name, value;
        for (int column = VALUES; column <= KEYS && args[column] != Py_None; column++) {
            if (!field_of(item_of(args[column], row), &value))
                return decline();
            size += content_size(value);
        }
        if (args[HEADERS] == Py_None)
            continue;
        PyObject *headers = item_of(args[HEADERS], row);
        if (!is_sequence(headers))
            return decline();
        with_headers += Py_SIZE(headers) > 0;
        header_count += Py_SIZE(headers);
        for (Py_ssize_t i = 0; i < Py_SIZE(headers); i++) {
            if (!header_at(headers, i, &name, &value))
                return decline();
            size += name.size + content_size(value);
        }
    }
    return Py_BuildValue("LLL", size, with_headers, header_count);
}
