/* The compiled form of `SendPath.try_append`: convert a record, choose its partition, and put it
 * into a free slot of an open batch. `client.producer.batching.batch` explains slots.
 *
 * Until the slot is filled, nothing here runs Python code or allocates an object that the garbage
 * collector tracks. No other thread or signal handler can therefore run in between, and the
 * borrowed bytes of the arguments stay valid. */

#include "speedups.h"

#define MAX_HEADERS 32
#define MAX_BORROWED_CHARACTERS 128
#define LARGE_VALUE_BYTES (64 << 10)
#define PREFETCH_BYTES 256

/* The items of the context tuple, which `SendPath` builds. */
enum {
    TOPICS, ACCUMULATOR, STICKY, TOPIC_CLASS, BATCH_CLASS, DELIVERY_CLASS,
    PARTITIONER, PACKED_BYTES, TIMESTAMP_BYTES, MIN_TIMESTAMP, MAX_TIMESTAMP, CONTEXT_SIZE,
};
enum { OTHER_PARTITIONER, CRC32, MURMUR2 };

enum { OPEN, PARTITIONS };
enum { PACKED, TIMESTAMPS, VALUES, SLOTS, SLOT_BYTES };
static Layout topics, batches;

/* The parameters of `send`, and then some attributes. */
enum { PARAMETER_COUNT = 6, CLOSED_ERROR = PARAMETER_COUNT, APPEND, BATCH, INDEX, NAMES };
static const char *const spellings[NAMES] = {
    "topic", "value", "key", "headers", "partition", "timestamp_ms", "closed_error", "_append",
    "batch", "index",
};
static PyObject *names[NAMES];

/* Table `n` gives the CRC of a byte that is followed by `n` zeros ("slicing by 4"). */
static uint32_t crc_tables[4][256];

bool ringlog_init_append(void)
{
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int bit = 0; bit < 32; bit++)
            crc_tables[bit / 8][byte] = crc = (crc >> 1) ^ (crc & 1 ? 0xEDB88320 : 0);
    }
    for (int i = 0; i < NAMES; i++) {
        if ((names[i] = PyUnicode_InternFromString(spellings[i])) == NULL)
            return false;
    }
    return true;
}

static uint32_t crc32_of(const uint8_t *data, Py_ssize_t size)
{
    uint32_t crc = UINT32_MAX;
    for (; size >= 4; size -= 4, data += 4) {
        uint32_t next = 0;
        for (int i = 0; i < 4; i++)
            next ^= crc_tables[3 - i][((crc >> (8 * i)) ^ data[i]) & 0xFF];
        crc = next;
    }
    for (Py_ssize_t i = 0; i < size; i++)
        crc = (crc >> 8) ^ crc_tables[0][(crc ^ data[i]) & 0xFF];
    return ~crc;
}

/* `partitioners.murmur2`, without the sign bit. */
static uint32_t murmur2_of(const uint8_t *data, Py_ssize_t size)
{
    const uint32_t factor = 0x5BD1E995;
    uint32_t hash = 0x9747B28C ^ (uint32_t)size;
    for (Py_ssize_t start = 0; start < size; start += 4) {
        uint32_t word = 0;
        for (int i = 0; i < 4 && start + i < size; i++)
            word |= (uint32_t)data[start + i] << (8 * i);
        if (start + 4 <= size) {
            word *= factor;
            hash = (hash * factor) ^ ((word ^ (word >> 24)) * factor);
        } else {
            hash = (hash ^ word) * factor;
        }
    }
    hash = (hash ^ (hash >> 13)) * factor;
    return (hash ^ (hash >> 15)) & INT32_MAX;
}

static inline int64_t constant(PyObject *context, int index)
{
    return PyLong_AsLongLong(PyTuple_GetItem(context, index));
}

/* A record's key, value, and each header's name and value. */
typedef struct {
    Field key, value, headers[2 * MAX_HEADERS];
    Py_ssize_t header_count;
    PyObject *copies[2 + MAX_HEADERS]; /* UTF-8 copies of str objects */
    int copy_count;
} Record;

/* Read None, bytes or str. */
static inline bool read_content(Record *record, PyObject *object, Field *field)
{
    if (PyUnicode_CheckExact(object)) {
        if ((object = PyUnicode_AsUTF8String(object)) == NULL)
            return false;
        record->copies[record->copy_count++] = object;
    }
    return field_of(object, field);
}

/* Like `read_content`, but borrow the bytes of a short str. That leaves a copy in a non-ASCII str
 * for good, so it does not suit long ones. */
static inline bool borrow_content(Record *record, PyObject *object, Field *field)
{
    if (PyUnicode_CheckExact(object) && PyUnicode_GetLength(object) <= MAX_BORROWED_CHARACTERS)
        return (field->data = PyUnicode_AsUTF8AndSize(object, &field->size)) != NULL;
    return read_content(record, object, field);
}

static inline bool read_header(Record *record, PyObject *name, PyObject *value)
{
    if (record->header_count == MAX_HEADERS || !PyUnicode_CheckExact(name))
        return false;
    Field *pair = &record->headers[2 * record->header_count++];
    return (pair->data = PyUnicode_AsUTF8AndSize(name, &pair->size)) != NULL &&
           borrow_content(record, value, pair + 1);
}

/* Read None, a dict, or a list or tuple of pairs. */
static inline bool read_headers(Record *record, PyObject *headers)
{
    Py_ssize_t at = 0;
    PyObject *name, *value;
    if (PyDict_CheckExact(headers)) {
        for (Py_ssize_t left = PyDict_Size(headers); left > 0; left--) {
            if (!PyDict_Next(headers, &at, &name, &value) || !read_header(record, name, value))
                return false;
        }
        return true;
    }
    if (!is_sequence(headers))
        return headers == Py_None;
    for (; at < Py_SIZE(headers); at++) {
        PyObject *pair = item_of(headers, at);
        if (!is_sequence(pair) || Py_SIZE(pair) != 2 ||
            !read_header(record, item_of(pair, 0), item_of(pair, 1)))
            return false;
    }
    return true;
}

/* `encoder.pack_record` */
static inline void put_record(Output *out, const Record *record)
{
    put_field(out, record->key);
    put_field(out, record->value);
    put_varint(out, record->header_count);
    for (Py_ssize_t i = 0; i < 2 * record->header_count; i++)
        put_field(out, record->headers[i]);
}

/* Return the partition number that the producer's partitioner gives to a key. */
static inline PyObject *partition_of(PyObject *context, PyObject *topic, Field key)
{
    int64_t partitioner = constant(context, PARTITIONER), partitions;
    if (partitioner == OTHER_PARTITIONER || !slot_integer(&topics, topic, PARTITIONS, &partitions) ||
        partitions == 0)
        return NULL;
    uint32_t hash = (partitioner == CRC32 ? crc32_of : murmur2_of)((uint8_t *)key.data, key.size);
    return PyLong_FromLongLong(hash % partitions);
}

/* Return the open batch that a record belongs in, or NULL. */
static inline PyObject *find_batch(PyObject *context, PyObject *name, Field key, PyObject *given)
{
    if (given == Py_None && key.size < 0) /* a closed accumulator has no sticky batches */
        return Py_XNewRef(PyDict_GetItemWithError(PyTuple_GetItem(context, STICKY), name));
    PyObject *topic = PyDict_GetItemWithError(PyTuple_GetItem(context, TOPICS), name);
    if (topic == NULL)
        return NULL;
    PyObject *error = PyObject_GetAttr(PyTuple_GetItem(context, ACCUMULATOR), names[CLOSED_ERROR]);
    bool is_open = error == Py_None;
    Py_XDECREF(error);
    PyObject *open = slot_of(&topics, topic, OPEN);
    if (!is_open || !PyDict_CheckExact(open))
        return NULL;
    PyObject *number = given == Py_None ? partition_of(context, topic, key) : Py_NewRef(given);
    PyObject *batch = number ? Py_XNewRef(PyDict_GetItemWithError(open, number)) : NULL;
    Py_XDECREF(number);
    return batch;
}

/* Claim a slot and fill it. `cells` has the entries for the columns PACKED, TIMESTAMPS and VALUES,
 * with NULL to leave a default. Return the slot's index, or NULL. */
static inline PyObject *fill_slot(PyObject *batch, PyObject *const cells[3])
{
    for (int i = PACKED; i <= VALUES; i++) {
        if (cells[i] != NULL && !PyList_CheckExact(slot_of(&batches, batch, i)))
            return NULL;
    }
    PyObject *slots = slot_of(&batches, batch, SLOTS);
    PyObject *index = PyIter_Check(slots) ? PyIter_Next(slots) : NULL;
    int64_t place;
    bool fits = index != NULL && integer_of(index, 0, INT32_MAX, &place);
    for (int i = PACKED; fits && i <= VALUES; i++) {
        PyObject *column = slot_of(&batches, batch, i);
        fits = cells[i] == NULL ||
               (PyList_CheckExact(column) && place < Py_SIZE(column) &&
                PyList_SetItem(column, (Py_ssize_t)place, Py_NewRef(cells[i])) == 0);
    }
    if (!fits)
        Py_CLEAR(index);
    return index;
}

/* `Batch.put`. `value` is the value as None or bytes, and `timestamp` may be NULL. */
static inline PyObject *put(PyObject *context, PyObject *batch, const Record *record,
                            PyObject *value, PyObject *timestamp)
{
    long packed = record->key.size < 0 && !record->header_count ? 0 : 1 + record->header_count;
    Output content = {NULL, 0};
    if (packed)
        put_record(&content, record);
    else
        put_bytes(&content, record->value);
    int64_t slot_bytes, size = content.size + (packed ? packed * constant(context, PACKED_BYTES) : 0) +
                               (timestamp ? constant(context, TIMESTAMP_BYTES) : 0);
    if (!slot_integer(&batches, batch, SLOT_BYTES, &slot_bytes) || size > slot_bytes)
        return NULL;
    if (!packed)
        return fill_slot(batch, (PyObject *[]){NULL, timestamp, value});
    /* The Python code keeps a large value without copying it. But one with a single reference may
     * have been serialized for this call, and doing that again would cost more than the copy. */
    if (record->value.size >= LARGE_VALUE_BYTES && Py_REFCNT(value) > 1)
        return NULL;
    PyObject *bytes = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)content.size), *index = NULL;
    PyObject *number = bytes ? PyLong_FromLong(packed) : NULL;
    if (number != NULL) {
        put_record(&(Output){PyBytes_AsString(bytes), 0}, record);
        index = fill_slot(batch, (PyObject *[]){number, timestamp, bytes});
    }
    Py_XDECREF(bytes);
    Py_XDECREF(number);
    return index;
}

/* Put a record, given as the arguments of `send`, into a slot. Return the slot's index and set
 * `batch`, or return NULL. The caller releases both. */
static inline PyObject *place_record(PyObject *context, PyObject *const *args, PyObject **batch)
{
    int64_t time;
    if (!PyUnicode_CheckExact(args[0]) || (args[4] != Py_None && !PyLong_CheckExact(args[4])) ||
        has_unnoticed_fork())
        return NULL;
    PyObject *timestamp = args[5] == Py_None ? NULL : args[5];
    if (timestamp && !integer_of(timestamp, constant(context, MIN_TIMESTAMP),
                                 constant(context, MAX_TIMESTAMP), &time))
        return NULL;
    Record record;
    record.header_count = record.copy_count = 0;
    PyObject *index = NULL;
    if (read_content(&record, args[1], &record.value) &&
        borrow_content(&record, args[2], &record.key) && read_headers(&record, args[3]) &&
        (*batch = find_batch(context, args[0], record.key, args[4])) != NULL) {
        PyObject *value = PyUnicode_CheckExact(args[1]) ? record.copies[0] : args[1];
        index = put(context, *batch, &record, value, timestamp);
    }
    while (record.copy_count > 0)
        Py_DECREF(record.copies[--record.copy_count]);
    return index;
}

/* append(topic, value, key, headers, partition, timestamp_ms) -> Delivery or None */
static PyObject *append(PyObject *context, PyObject *const *args, Py_ssize_t nargs)
{
    if (!check_argument_count(nargs, PARAMETER_COUNT))
        return NULL;
    PyObject *batch = NULL, *delivery = NULL;
    PyObject *index = place_record(context, args, &batch);
    if (index != NULL) {
        PyObject *type = PyTuple_GetItem(context, DELIVERY_CLASS);
        delivery = PyObject_Vectorcall(type, (PyObject *[]){batch, index}, 2, NULL);
    }
    Py_XDECREF(batch);
    Py_XDECREF(index);
    return delivery ? delivery : decline();
}

static PyMethodDef append_definition = {"append", FASTCALL(append), NULL};

/* Like `place_record`, for a Python function that wraps `append`. */
static PyObject *place_through(PyObject *function, PyObject *const *args, PyObject **batch)
{
    PyObject *delivery = PyObject_Vectorcall(function, args, PARAMETER_COUNT, NULL), *index = NULL;
    if (delivery != NULL && delivery != Py_None &&
        (*batch = PyObject_GetAttr(delivery, names[BATCH])) != NULL)
        index = PyObject_GetAttr(delivery, names[INDEX]);
    Py_XDECREF(delivery);
    return index;
}

/* Start loading the objects of a later row. A large input is rarely in the processor's cache, and
 * waiting for it would take much of the loop's time. A prefetch past an object is harmless. */
static inline void prefetch_row(PyObject *columns, Py_ssize_t position)
{
    for (Py_ssize_t i = 0; i < Py_SIZE(columns); i++) {
        PyObject *column = PyTuple_GetItem(columns, i);
        if (!is_sequence(column) || position >= Py_SIZE(column))
            continue;
        uintptr_t address = (uintptr_t)item_of(column, position);
        for (int at = 0; at < PREFETCH_BYTES; at += CACHE_LINE_BYTES)
            __builtin_prefetch((const void *)(address + at));
    }
}

/* append_rows(append, rows, batches, slots, most, columns, position) -> row or None
 *
 * Call `append(*row)` for up to `most` rows, and add each batch and slot to the two lists. Return
 * the first row that was not appended, or None at the end of the iterator. The iterator may run any
 * Python code, so nothing about a batch is remembered from one row to the next.
 *
 * `columns` are the sources of the rows, and `position` is the next row's. They only affect speed. */
PyObject *ringlog_append_rows(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    int64_t left, position;
    if (!check_argument_count(nargs, 7))
        return NULL;
    PyObject *function = args[0], *rows = args[1], *batch_list = args[2], *slot_list = args[3];
    if (!PyIter_Check(rows) || !PyList_CheckExact(batch_list) || !PyList_CheckExact(slot_list) ||
        !integer_of(args[4], 0, INT32_MAX, &left) || !PyTuple_Check(args[5]) ||
        !integer_of(args[6], 0, PY_SSIZE_T_MAX / 2, &position))
        return PyErr_Format(PyExc_TypeError, "invalid arguments for append_rows");
    bool is_compiled = PyCFunction_Check(function) &&
                       PyCFunction_GetFunction(function) == append_definition.ml_meth;
    PyObject *context = is_compiled ? PyCFunction_GetSelf(function) : NULL;
    PyObject *row;
    while ((row = PyIter_Next(rows)) != NULL) {
        if (left-- == 0 || !PyTuple_CheckExact(row) || Py_SIZE(row) != PARAMETER_COUNT)
            return row;
        prefetch_row(args[5], (Py_ssize_t)position++ + PREFETCH_ROWS);
        PyObject *given[PARAMETER_COUNT], *batch = NULL;
        for (int i = 0; i < PARAMETER_COUNT; i++)
            given[i] = PyTuple_GetItem(row, i);
        PyObject *index = is_compiled ? place_record(context, given, &batch)
                                      : place_through(function, given, &batch);
        bool is_added = index != NULL && PyList_Append(batch_list, batch) == 0 &&
                        PyList_Append(slot_list, index) == 0;
        Py_XDECREF(batch);
        Py_XDECREF(index);
        if (!is_added) {
            PyObject *none = decline();
            if (none == NULL)
                Py_CLEAR(row);
            Py_XDECREF(none);
            return row;
        }
        Py_DECREF(row);
    }
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

/* send(producer, topic, value, key=None, ...): call the producer's `_append`, if it has one. */
PyObject *ringlog_send(PyObject *module, PyObject *const *args, Py_ssize_t nargs, PyObject *keywords)
{
    (void)module;
    PyObject *given[PARAMETER_COUNT] = {NULL, NULL, Py_None, Py_None, Py_None, Py_None};
    if (nargs < 1 || nargs > 1 + PARAMETER_COUNT)
        return decline();
    for (Py_ssize_t i = 1; i < nargs; i++)
        given[i - 1] = args[i];
    for (Py_ssize_t i = 0; keywords != NULL && i < Py_SIZE(keywords); i++) {
        Py_ssize_t place = nargs - 1; /* keywords in source code are interned, as `names` are */
        while (place < PARAMETER_COUNT && names[place] != PyTuple_GetItem(keywords, i))
            place++;
        if (place == PARAMETER_COUNT)
            return decline();
        given[place] = args[nargs + i];
    }
    PyObject *function = given[0] && given[1] ? PyObject_GetAttr(args[0], names[APPEND]) : NULL;
    PyObject *delivery = function == NULL || function == Py_None
                             ? decline()
                             : PyObject_Vectorcall(function, given, PARAMETER_COUNT, NULL);
    Py_XDECREF(function);
    return delivery;
}

PyObject *ringlog_make_appender(PyObject *module, PyObject *context)
{
    (void)module;
    bool is_valid = PyTuple_CheckExact(context) && Py_SIZE(context) == CONTEXT_SIZE &&
                    PyDict_CheckExact(PyTuple_GetItem(context, TOPICS)) &&
                    PyDict_CheckExact(PyTuple_GetItem(context, STICKY));
    int64_t number;
    for (int i = PARTITIONER; is_valid && i < CONTEXT_SIZE; i++)
        is_valid = integer_of(PyTuple_GetItem(context, i), 0, INT64_C(1) << 50, &number);
    if (!is_valid)
        return PyErr_Format(PyExc_TypeError, "invalid context for make_appender");
    if (!FIND_SLOTS(&topics, PyTuple_GetItem(context, TOPIC_CLASS), "open", "partitions") ||
        !FIND_SLOTS(&batches, PyTuple_GetItem(context, BATCH_CLASS), "packed", "timestamps",
                    "values", "slots", "slot_bytes"))
        return NULL;
    return PyCFunction_NewEx(&append_definition, context, NULL);
}
