/* The compiled form of `SendPath.try_append`: convert a record, choose its partition, and put it
 * into a free slot of an open batch. `client.producer.batch` explains slots.
 *
 * Allocating a tuple can start the garbage collector, and with it any Python code. The record is
 * therefore converted first. The steps from finding the batch to filling the slot allocate nothing
 * that the collector tracks, so no other thread or signal handler can run between them. */

#include "speedups.h"

/* The items of the context tuple, which `SendPath` builds. */
enum {
    TOPICS, ACCUMULATOR, STICKY, DELIVERY, PARTITIONER,
    TUPLE_BYTES, HEADER_BYTES, TIMESTAMP_BYTES, MIN_TIMESTAMP, MAX_TIMESTAMP, CONTEXT_SIZE,
};
enum { OTHER_PARTITIONER, CRC32, MURMUR2 };

enum { CLOSED_ERROR, OPEN, PARTITIONS, SLOT_BYTES, SLOTS, KEYS, HEADERS, TIMESTAMPS, VALUES, NAMES };
static const char *const spellings[NAMES] = {
    "closed_error", "open", "partitions", "slot_bytes", "slots",
    "keys", "headers", "timestamps", "values",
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

/* Convert a key, value or header value to bytes or None, and add its length to `size`. */
static inline PyObject *to_bytes(PyObject *object, int64_t *size)
{
    if (object == Py_None)
        return Py_NewRef(object);
    PyObject *bytes = PyBytes_CheckExact(object)     ? Py_NewRef(object)
                      : PyUnicode_CheckExact(object) ? PyUnicode_AsUTF8String(object)
                                                     : NULL;
    if (bytes != NULL)
        *size += Py_SIZE(bytes);
    return bytes;
}

/* Borrow the next header of a dict, list or tuple. The garbage collector may have changed it. */
static inline bool next_header(PyObject *headers, Py_ssize_t *at, PyObject **name, PyObject **value)
{
    if (PyDict_CheckExact(headers))
        return PyDict_Next(headers, at, name, value);
    if (*at >= Py_SIZE(headers))
        return false;
    Py_ssize_t index = (*at)++;
    return pair_of(PyList_CheckExact(headers) ? PyList_GetItem(headers, index)
                                              : PyTuple_GetItem(headers, index),
                   name, value);
}

/* Convert headers to a tuple of pairs, and add the bytes that `Batch.put` charges to `size`. */
static inline PyObject *to_headers(PyObject *context, PyObject *headers, int64_t *size)
{
    Py_ssize_t count = 0, at = 0;
    if (PyDict_CheckExact(headers))
        count = PyDict_Size(headers);
    else if (PyList_CheckExact(headers) || PyTuple_CheckExact(headers))
        count = Py_SIZE(headers);
    else if (headers != Py_None)
        return NULL;
    PyObject *pairs = PyTuple_New(count);
    if (pairs == NULL || count == 0)
        return pairs;
    PyObject_GC_UnTrack(pairs);
    *size += constant(context, TUPLE_BYTES) + count * constant(context, HEADER_BYTES);
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *name, *value, *pair = NULL;
        Field text;
        if (next_header(headers, &at, &name, &value) && name_of(name, &text)) {
            *size += text.size;
            Py_INCREF(name);
            pair = new_pair(name, to_bytes(value, size));
        }
        if (pair == NULL) {
            Py_DECREF(pairs);
            return NULL;
        }
        PyTuple_SetItem(pairs, i, pair);
    }
    return pairs;
}

/* Return the partition number that the producer's partitioner gives to a key. */
static inline PyObject *partition_of(PyObject *context, PyObject *topic, PyObject *key)
{
    int64_t partitioner = constant(context, PARTITIONER), partitions;
    if (partitioner == OTHER_PARTITIONER || !read_integer(topic, PARTITIONS, 1, &partitions))
        return NULL;
    const uint8_t *data = (const uint8_t *)PyBytes_AsString(key);
    uint32_t hash = (partitioner == CRC32 ? crc32_of : murmur2_of)(data, Py_SIZE(key));
    return PyLong_FromLongLong(hash % partitions);
}

/* Return the open batch that a record belongs in, or NULL. */
static inline PyObject *find_batch(PyObject *context, PyObject *name, PyObject *key, PyObject *given)
{
    PyObject *topic = PyDict_GetItemWithError(PyTuple_GetItem(context, TOPICS), name);
    if (topic == NULL)
        return NULL;
    PyObject *error = PyObject_GetAttr(PyTuple_GetItem(context, ACCUMULATOR), names[CLOSED_ERROR]);
    bool is_open = error == Py_None;
    Py_XDECREF(error);
    if (!is_open)
        return NULL;
    if (given == Py_None && key == Py_None)
        return Py_XNewRef(PyDict_GetItemWithError(PyTuple_GetItem(context, STICKY), name));
    PyObject *number = given == Py_None ? partition_of(context, topic, key) : Py_NewRef(given);
    PyObject *open = number ? PyObject_GetAttr(topic, names[OPEN]) : NULL;
    PyObject *batch = open ? Py_XNewRef(PyDict_GetItemWithError(open, number)) : NULL;
    Py_XDECREF(number);
    Py_XDECREF(open);
    return batch;
}

/* `Batch.put`. `fields` follows the order of KEYS to VALUES, with NULL for an unused field. Return
 * the slot's index, or NULL. */
static inline PyObject *put(PyObject *batch, PyObject *const fields[4], int64_t size)
{
    PyObject *columns[4] = {NULL}, *slots = NULL, *index = NULL;
    int64_t slot_bytes, place = 0;
    bool fits = read_integer(batch, SLOT_BYTES, 0, &slot_bytes) && size <= slot_bytes;
    for (int i = 0; fits && i < 4; i++) {
        if (fields[i] != NULL) {
            columns[i] = PyObject_GetAttr(batch, names[KEYS + i]);
            fits = columns[i] != NULL && PyList_CheckExact(columns[i]);
        }
    }
    fits = fits && (slots = PyObject_GetAttr(batch, names[SLOTS])) != NULL && PyIter_Check(slots) &&
           (index = PyIter_Next(slots)) != NULL && integer_of(index, 0, INT32_MAX, &place);
    for (int i = 0; i < 4; i++) {
        if (fits && columns[i] != NULL) {
            fits = place < Py_SIZE(columns[i]) &&
                   PyList_SetItem(columns[i], (Py_ssize_t)place, Py_NewRef(fields[i])) == 0;
        }
        Py_XDECREF(columns[i]);
    }
    Py_XDECREF(slots);
    if (!fits)
        Py_CLEAR(index);
    return index;
}

/* append(topic, value, key, headers, partition, timestamp_ms) -> Delivery or None */
static PyObject *append(PyObject *context, PyObject *const *args, Py_ssize_t nargs)
{
    int64_t size = 0, time;
    if (!check_argument_count(nargs, 6) || !PyUnicode_CheckExact(args[0]) ||
        (args[4] != Py_None && !PyLong_CheckExact(args[4])))
        return decline();
    PyObject *timestamp = args[5] == Py_None ? NULL : args[5];
    if (timestamp != NULL) {
        if (!integer_of(timestamp, constant(context, MIN_TIMESTAMP),
                        constant(context, MAX_TIMESTAMP), &time))
            return decline();
        size += constant(context, TIMESTAMP_BYTES);
    }
    PyObject *value = to_bytes(args[1], &size);
    PyObject *key = value ? to_bytes(args[2], &size) : NULL;
    PyObject *headers = key ? to_headers(context, args[3], &size) : NULL;
    PyObject *batch = headers ? find_batch(context, args[0], key, args[4]) : NULL;
    PyObject *index = NULL, *delivery = NULL;
    if (batch != NULL) {
        PyObject *fields[4] = {
            key == Py_None ? NULL : key, Py_SIZE(headers) ? headers : NULL, timestamp, value,
        };
        index = put(batch, fields, size);
    }
    if (index != NULL)
        delivery = PyObject_CallFunctionObjArgs(PyTuple_GetItem(context, DELIVERY), batch, index, NULL);
    Py_XDECREF(value);
    Py_XDECREF(key);
    Py_XDECREF(headers);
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
