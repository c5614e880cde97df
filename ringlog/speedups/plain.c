/* `is_plain` of client/values/plain_values.py, and the fast path of `send` that uses it.
 *
 * Reading an attribute can run Python code that changes the value, so the walk owns a reference
 * to each object that it is inside. Its functions return 1, 0, or -1 with an exception set. */

#include "speedups.h"

#include <math.h>

#define MAX_DEPTH 64

static int is_plain(PyObject *value, PyObject *attributes_of, int depth);

static inline bool is_always_plain(PyObject *value)
{
    return PyUnicode_CheckExact(value) || PyLong_CheckExact(value) || value == Py_None ||
           PyBool_Check(value);
}

static int has_plain_entries(PyObject *dict, PyObject *attributes_of, int depth)
{
    Py_ssize_t position = 0;
    PyObject *key, *item;
    int result = 1;
    while (result == 1 && PyDict_Next(dict, &position, &key, &item)) {
        if (PyUnicode_CheckExact(key) && is_always_plain(item))
            continue;
        if (PyFloat_CheckExact(key) || PyBool_Check(key) || key == Py_None)
            return 0;
        Py_INCREF(key);
        Py_INCREF(item);
        result = is_plain(key, attributes_of, depth);
        if (result == 1)
            result = is_plain(item, attributes_of, depth);
        Py_DECREF(key);
        Py_DECREF(item);
    }
    return result;
}

static int has_plain_items(PyObject *collection, PyObject *attributes_of, int depth)
{
    if (is_sequence(collection)) { /* the usual list of strings needs no iterator */
        Py_ssize_t count = 0;
        while (count < Py_SIZE(collection) && is_always_plain(item_of(collection, count)))
            count++;
        if (count == Py_SIZE(collection))
            return 1;
    }
    PyObject *iterator = PyObject_GetIter(collection);
    if (iterator == NULL)
        return -1;
    PyObject *item;
    int result = 1;
    while (result == 1 && (item = PyIter_Next(iterator)) != NULL) {
        result = is_plain(item, attributes_of, depth);
        Py_DECREF(item);
    }
    Py_DECREF(iterator);
    return PyErr_Occurred() ? -1 : result;
}

static int has_plain_attributes(PyObject *object, PyObject *attributes_of, int depth)
{
    PyObject *type = PyObject_Type(object);
    PyObject *names = PyObject_Vectorcall(attributes_of, &type, 1, NULL);
    Py_DECREF(type);
    if (names == NULL)
        return -1;
    int result = PyTuple_CheckExact(names);
    for (Py_ssize_t i = 0; result == 1 && i < Py_SIZE(names); i++) {
        PyObject *item = PyObject_GetAttr(object, PyTuple_GetItem(names, i));
        if (item != NULL) {
            result = is_always_plain(item) ? 1 : is_plain(item, attributes_of, depth);
            Py_DECREF(item);
        } else if (PyErr_ExceptionMatches(PyExc_AttributeError)) {
            PyErr_Clear();
            result = 0;
        } else {
            result = -1;
        }
    }
    Py_DECREF(names);
    return result;
}

static int is_plain(PyObject *value, PyObject *attributes_of, int depth)
{
    if (is_always_plain(value))
        return 1;
    if (PyFloat_CheckExact(value))
        return isfinite(PyFloat_AsDouble(value)) != 0;
    if (depth >= MAX_DEPTH)
        return 0;
    if (PyDict_CheckExact(value))
        return has_plain_entries(value, attributes_of, depth + 1);
    if (is_sequence(value) || PyAnySet_CheckExact(value))
        return has_plain_items(value, attributes_of, depth + 1);
    return has_plain_attributes(value, attributes_of, depth + 1);
}

/* is_plain(value, attributes_of) */
PyObject *ringlog_is_plain(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    if (!check_argument_count(nargs, 2))
        return NULL;
    int result = is_plain(args[0], args[1], 0);
    return result < 0 ? NULL : PyBool_FromLong(result);
}

enum { APPEND, ATTRIBUTES_OF, ENCODE, CONTEXT_SIZE };
enum { VALUE = 1, ARGUMENT_COUNT = 6 };

/* Encode a plain value, and pass it with the other arguments to the appender of append.c. */
static PyObject *append_json(PyObject *context, PyObject *const *args, Py_ssize_t nargs)
{
    if (!check_argument_count(nargs, ARGUMENT_COUNT))
        return NULL;
    PyObject *value = args[VALUE];
    PyObject *data = NULL;
    /* None is a tombstone, and bytes are refused. */
    if (value != Py_None && !PyBytes_CheckExact(value) &&
        is_plain(value, PyTuple_GetItem(context, ATTRIBUTES_OF), 0) == 1)
        data = PyObject_Vectorcall(PyTuple_GetItem(context, ENCODE), &value, 1, NULL);
    if (data == NULL) {
        if (PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_Exception))
            PyErr_Clear(); /* `send` encodes it in another way, or raises the error */
        return decline();
    }
    PyObject *encoded[ARGUMENT_COUNT];
    memcpy(encoded, args, sizeof encoded);
    encoded[VALUE] = data;
    PyObject *append = PyTuple_GetItem(context, APPEND);
    PyObject *delivery = PyObject_Vectorcall(append, encoded, ARGUMENT_COUNT, NULL);
    Py_DECREF(data);
    return delivery;
}

/* with_json((append, attributes_of, encode)) */
PyObject *ringlog_with_json(PyObject *module, PyObject *context)
{
    static PyMethodDef definition = {"append_json", FASTCALL(append_json), NULL};
    (void)module;
    if (!PyTuple_CheckExact(context) || Py_SIZE(context) != CONTEXT_SIZE)
        return PyErr_Format(PyExc_TypeError, "invalid context for with_json");
    return PyCFunction_NewEx(&definition, context, NULL);
}
