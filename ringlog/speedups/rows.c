/* Write the rows of a table as JSON, without a Python object for each piece of text.
 *
 * `client.tables.arrow_rows._Column` describes the input. All of it is immutable bytes, which are
 * read from front to back through `take`. The output is byte for byte that of msgspec. */

#include "speedups.h"

#define MAX_ESCAPE_BYTES 6

typedef struct {
    Field prefix, list_lengths, text_lengths, data;
} Column;

typedef struct {
    char *data;
    Py_ssize_t size, capacity;
} Buffer;

/* Remove and return the first `size` bytes, or NULL if there are not that many. */
static inline const char *take(Field *field, int64_t size)
{
    if (size < 0 || size > field->size)
        return NULL;
    field->data += size;
    field->size -= (Py_ssize_t)size;
    return field->data - size;
}

static inline bool take_length(Field *lengths, int64_t *length)
{
    const char *bytes = take(lengths, sizeof *length);
    if (bytes != NULL)
        memcpy(length, bytes, sizeof *length);
    return bytes != NULL;
}

static inline bool reserve(Buffer *out, int64_t more)
{
    if (more <= out->capacity - out->size)
        return true;
    int64_t capacity = 2 * (out->size + more);
    char *data = capacity <= INT32_MAX ? PyMem_Realloc(out->data, (size_t)capacity) : NULL;
    if (data == NULL)
        return false;
    out->data = data;
    out->capacity = (Py_ssize_t)capacity;
    return true;
}

static inline bool write_bytes(Buffer *out, const char *data, Py_ssize_t size)
{
    if (!reserve(out, size))
        return false;
    memcpy(out->data + out->size, data, (size_t)size);
    out->size += size;
    return true;
}

static inline bool needs_escape(uint8_t byte)
{
    return (byte < 0x20) | (byte == '"') | (byte == '\\');
}

static char *put_escaped(char *to, uint8_t byte)
{
    static const char letters[128] = {
        ['"'] = '"', ['\\'] = '\\', ['\b'] = 'b', ['\f'] = 'f',
        ['\n'] = 'n', ['\r'] = 'r', ['\t'] = 't',
    };
    *to++ = '\\';
    if (letters[byte]) {
        *to++ = letters[byte];
        return to;
    }
    memcpy(to, byte < 0x10 ? "u000" : "u001", 4);
    to[4] = "0123456789abcdef"[byte & 0xF];
    return to + 5;
}

static inline bool write_text(Buffer *out, const uint8_t *text, int64_t size)
{
    if (!reserve(out, MAX_ESCAPE_BYTES * size + 2))
        return false;
    uint8_t has_escapes = 0;
    for (int64_t i = 0; i < size; i++) /* without an early exit, so that it is vectorized */
        has_escapes |= needs_escape(text[i]);
    char *to = out->data + out->size;
    *to++ = '"';
    if (has_escapes) {
        for (int64_t i = 0; i < size; i++) {
            if (needs_escape(text[i]))
                to = put_escaped(to, text[i]);
            else
                *to++ = (char)text[i];
        }
    } else {
        memcpy(to, text, (size_t)size);
        to += size;
    }
    *to++ = '"';
    out->size = to - out->data;
    return true;
}

static inline bool write_item(Buffer *out, Column *column)
{
    if (column->text_lengths.size < 0) {
        const char *line = column->data.data;
        const char *end = memchr(line, '\n', (size_t)column->data.size);
        return end && take(&column->data, end - line + 1) && write_bytes(out, line, end - line);
    }
    int64_t length;
    if (!take_length(&column->text_lengths, &length))
        return false;
    if (length < 0)
        return write_bytes(out, "null", 4);
    const char *text = take(&column->data, length);
    return text != NULL && write_text(out, (const uint8_t *)text, length);
}

static inline bool write_value(Buffer *out, Column *column)
{
    if (column->list_lengths.size < 0)
        return write_item(out, column);
    int64_t length;
    if (!take_length(&column->list_lengths, &length))
        return false;
    if (length < 0)
        return write_bytes(out, "null", 4);
    bool ok = write_bytes(out, "[", 1);
    for (int64_t i = 0; ok && i < length; i++)
        ok = (i == 0 || write_bytes(out, ",", 1)) && write_item(out, column);
    return ok && write_bytes(out, "]", 1);
}

static PyObject *next_row(Buffer *out, Column *columns, Py_ssize_t count)
{
    out->size = 0;
    bool ok = write_bytes(out, "{", 1);
    for (Column *one = columns; ok && one < columns + count; one++)
        ok = write_bytes(out, one->prefix.data, one->prefix.size) && write_value(out, one);
    return ok && write_bytes(out, "}", 1) ? PyBytes_FromStringAndSize(out->data, out->size) : NULL;
}

static bool read_column(PyObject *given, Column *column)
{
    return PyTuple_Check(given) && Py_SIZE(given) == 4 &&
           field_of(PyTuple_GetItem(given, 0), &column->prefix) && column->prefix.size >= 0 &&
           field_of(PyTuple_GetItem(given, 1), &column->list_lengths) &&
           field_of(PyTuple_GetItem(given, 2), &column->text_lengths) &&
           field_of(PyTuple_GetItem(given, 3), &column->data) && column->data.size >= 0;
}

/* join_rows(columns, row_count) -> list of bytes, or None */
PyObject *ringlog_join_rows(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    int64_t row_count;
    if (!check_argument_count(nargs, 2) || !PyTuple_CheckExact(args[0]) ||
        !integer_of(args[1], 0, INT32_MAX, &row_count))
        return decline();
    Py_ssize_t count = Py_SIZE(args[0]);
    Column *columns = PyMem_New(Column, (size_t)count);
    bool ok = columns != NULL;
    for (Py_ssize_t i = 0; ok && i < count; i++)
        ok = read_column(PyTuple_GetItem(args[0], i), &columns[i]);
    PyObject *rows = ok ? PyList_New((Py_ssize_t)row_count) : NULL;
    Buffer out = {NULL, 0, 0};
    for (Py_ssize_t i = 0; rows != NULL && i < row_count; i++) {
        PyObject *row = next_row(&out, columns, count);
        if (row == NULL || PyList_SetItem(rows, i, row) != 0)
            Py_CLEAR(rows);
    }
    PyMem_Free(out.data);
    PyMem_Free(columns);
    return rows ? rows : decline();
}
