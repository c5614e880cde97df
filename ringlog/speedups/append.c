/* The compiled form of `SendPath.try_append`: convert a record, choose its partition, and put it
 * into a free slot of an open batch. `client.producer.batch` explains slots.
 *
 * Until the slot is filled, nothing here runs Python code or allocates an object that the garbage
 * collector tracks. No other thread or signal handler can therefore run in between, and the
 * borrowed bytes of the arguments stay valid. */

#include "speedups.h"

#define MAX_HEADERS 32

/* The items of the context tuple, which `SendPath` builds. */
enum {
    TOPICS, ACCUMULATOR, STICKY, DELIVERY, PARTITIONER,
    PACKED_BYTES, TIMESTAMP_BYTES, MIN_TIMESTAMP, MAX_TIMESTAMP, CONTEXT_SIZE,
};
enum { OTHER_PARTITIONER, CRC32, MURMUR2 };

enum { CLOSED_ERROR, OPEN, PARTITIONS, SLOT_BYTES, SLOTS, PACKED, TIMESTAMPS, VALUES, NAMES };
static const char *const spellings[NAMES] = {
    "closed_error", "open", "partitions", "slot_bytes", "slots", "packed", "timestamps", "values",
};
static PyObject *names[NAMES];
static uint32_t crc_table[256];

bool ringlog_init_append(void)
{
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int bit = 0; bit < 8; bit++)
            crc = (crc >> 1) ^ (crc & 1 ? 0xEDB88320 : 0);
        crc_table[byte] = crc;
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
    for (Py_ssize_t i = 0; i < size; i++)
        crc = (crc >> 8) ^ crc_table[(crc ^ data[i]) & 0xFF];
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

static inline bool read_integer(PyObject *owner, int name, int64_t low, int64_t *number)
{
    PyObject *object = PyObject_GetAttr(owner, names[name]);
    bool is_valid = object != NULL && integer_of(object, low, INT64_MAX, number);
    Py_XDECREF(object);
    return is_valid;
}

/* A record's key, value, and each header's name and value. */
typedef struct {
    Field key, value, headers[2 * MAX_HEADERS];
    Py_ssize_t header_count;
    /* UTF-8 copies of str objects. Borrowing would leave a copy in each non-ASCII str for good. */
    PyObject *copies[2 + MAX_HEADERS];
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

static inline bool read_header(Record *record, PyObject *name, PyObject *value)
{
    if (record->header_count == MAX_HEADERS || !PyUnicode_CheckExact(name))
        return false;
    Field *pair = &record->headers[2 * record->header_count++];
    return (pair->data = PyUnicode_AsUTF8AndSize(name, &pair->size)) != NULL &&
           read_content(record, value, pair + 1);
}

/* Read None, a dict, or a list or tuple of pairs. */
static inline bool read_headers(Record *record, PyObject *headers)
{
    Py_ssize_t at = 0;
    PyObject *name, *value;
    if (PyDict_CheckExact(headers)) {
        while (PyDict_Next(headers, &at, &name, &value)) {
            if (!read_header(record, name, value))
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
    if (partitioner == OTHER_PARTITIONER || !read_integer(topic, PARTITIONS, 1, &partitions))
        return NULL;
    uint32_t hash = (partitioner == CRC32 ? crc32_of : murmur2_of)((uint8_t *)key.data, key.size);
    return PyLong_FromLongLong(hash % partitions);
}

/* Return the open batch that a record belongs in, or NULL. */
static inline PyObject *find_batch(PyObject *context, PyObject *name, Field key, PyObject *given)
{
    PyObject *topic = PyDict_GetItemWithError(PyTuple_GetItem(context, TOPICS), name);
    if (topic == NULL)
        return NULL;
    PyObject *error = PyObject_GetAttr(PyTuple_GetItem(context, ACCUMULATOR), names[CLOSED_ERROR]);
    bool is_open = error == Py_None;
    Py_XDECREF(error);
    if (!is_open)
        return NULL;
    if (given == Py_None && key.size < 0)
        return Py_XNewRef(PyDict_GetItemWithError(PyTuple_GetItem(context, STICKY), name));
    PyObject *number = given == Py_None ? partition_of(context, topic, key) : Py_NewRef(given);
    PyObject *open = number ? PyObject_GetAttr(topic, names[OPEN]) : NULL;
    PyObject *batch = open ? Py_XNewRef(PyDict_GetItemWithError(open, number)) : NULL;
    Py_XDECREF(number);
    Py_XDECREF(open);
    return batch;
}

/* Claim a slot and fill it. `cells` has the entries for the columns PACKED, TIMESTAMPS and VALUES,
 * with NULL to leave a default. Return the slot's index, or NULL. */
static inline PyObject *fill_slot(PyObject *batch, PyObject *const cells[3])
{
    PyObject *columns[3] = {NULL}, *slots = NULL, *index = NULL;
    int64_t place = 0;
    bool fits = true;
    for (int i = 0; fits && i < 3; i++) {
        if (cells[i] != NULL) {
            columns[i] = PyObject_GetAttr(batch, names[PACKED + i]);
            fits = columns[i] != NULL && PyList_CheckExact(columns[i]);
        }
    }
    fits = fits && (slots = PyObject_GetAttr(batch, names[SLOTS])) != NULL && PyIter_Check(slots) &&
           (index = PyIter_Next(slots)) != NULL && integer_of(index, 0, INT32_MAX, &place);
    for (int i = 0; i < 3; i++) {
        if (fits && columns[i] != NULL) {
            fits = place < Py_SIZE(columns[i]) &&
                   PyList_SetItem(columns[i], (Py_ssize_t)place, Py_NewRef(cells[i])) == 0;
        }
        Py_XDECREF(columns[i]);
    }
    Py_XDECREF(slots);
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
    int64_t slot_bytes, size = content.size + packed * constant(context, PACKED_BYTES) +
                               (timestamp ? constant(context, TIMESTAMP_BYTES) : 0);
    if (!read_integer(batch, SLOT_BYTES, 0, &slot_bytes) || size > slot_bytes)
        return NULL;
    if (!packed)
        return fill_slot(batch, (PyObject *[]){NULL, timestamp, value});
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

/* append(topic, value, key, headers, partition, timestamp_ms) -> Delivery or None */
static PyObject *append(PyObject *context, PyObject *const *args, Py_ssize_t nargs)
{
    int64_t time;
    if (!check_argument_count(nargs, 6) || !PyUnicode_CheckExact(args[0]) ||
        (args[4] != Py_None && !PyLong_CheckExact(args[4])))
        return decline();
    PyObject *timestamp = args[5] == Py_None ? NULL : args[5];
    if (timestamp && !integer_of(timestamp, constant(context, MIN_TIMESTAMP),
                                 constant(context, MAX_TIMESTAMP), &time))
        return decline();
    Record record;
    record.header_count = record.copy_count = 0;
    PyObject *batch = NULL, *index = NULL, *delivery = NULL;
    if (read_content(&record, args[1], &record.value) &&
        read_content(&record, args[2], &record.key) && read_headers(&record, args[3]) &&
        (batch = find_batch(context, args[0], record.key, args[4])) != NULL) {
        PyObject *value = PyUnicode_CheckExact(args[1]) ? record.copies[0] : args[1];
        index = put(context, batch, &record, value, timestamp);
    }
    if (index != NULL)
        delivery = PyObject_CallFunctionObjArgs(PyTuple_GetItem(context, DELIVERY), batch, index, NULL);
    while (record.copy_count > 0)
        Py_DECREF(record.copies[--record.copy_count]);
    Py_XDECREF(batch);
    Py_XDECREF(index);
    return delivery ? delivery : decline();
}

PyObject *ringlog_make_appender(PyObject *module, PyObject *context)
{
    static PyMethodDef definition = {
        "append", (PyCFunction)(void (*)(void))append, METH_FASTCALL, NULL,
    };
    (void)module;
    bool is_valid = PyTuple_CheckExact(context) && Py_SIZE(context) == CONTEXT_SIZE &&
                    PyDict_CheckExact(PyTuple_GetItem(context, TOPICS)) &&
                    PyDict_CheckExact(PyTuple_GetItem(context, STICKY));
    int64_t number;
    for (int i = PARTITIONER; is_valid && i < CONTEXT_SIZE; i++)
        is_valid = integer_of(PyTuple_GetItem(context, i), 0, INT64_C(1) << 50, &number);
    if (!is_valid)
        return PyErr_Format(PyExc_TypeError, "invalid context for make_appender");
    return PyCFunction_NewEx(&definition, context, NULL);
}
