/* Declarations shared by the files of the extension. `__init__.py` states the contract. */

#pragma once

#define PY_SSIZE_T_CLEAN
#define Py_LIMITED_API 0x030B0000
#include <Python.h>

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

/* The bytes of a key, value or header. `size` is -1 for null. */
typedef struct {
    const char *data;
    Py_ssize_t size;
} Field;

/* Borrow the contents of None or an exact bytes object. Return false for any other type. */
static inline bool field_of(PyObject *object, Field *field)
{
    *field = (Field){"", -1};
    return object == Py_None ||
           (PyBytes_CheckExact(object) &&
            PyBytes_AsStringAndSize(object, (char **)&field->data, &field->size) == 0);
}

/* Borrow the UTF-8 form of an exact str. */
static inline bool name_of(PyObject *object, Field *field)
{
    return PyUnicode_CheckExact(object) &&
           (field->data = PyUnicode_AsUTF8AndSize(object, &field->size)) != NULL;
}

static inline Py_ssize_t content_size(Field field) { return field.size < 0 ? 0 : field.size; }

/* Read an exact int that lies in [low, high]. */
static inline bool integer_of(PyObject *object, int64_t low, int64_t high, int64_t *number)
{
    int overflow;
    if (!PyLong_CheckExact(object))
        return false;
    *number = PyLong_AsLongLongAndOverflow(object, &overflow);
    return !overflow && low <= *number && *number <= high;
}

/* Borrow the two items of an exact (name, value) tuple. */
static inline bool pair_of(PyObject *pair, PyObject **name, PyObject **value)
{
    if (!PyTuple_CheckExact(pair) || Py_SIZE(pair) != 2)
        return false;
    *name = PyTuple_GetItem(pair, 0);
    *value = PyTuple_GetItem(pair, 1);
    return true;
}

/* Build a (name, value) tuple, stealing both references. Either may be NULL after a failure. */
static inline PyObject *new_pair(PyObject *name, PyObject *value)
{
    PyObject *pair = name && value ? PyTuple_New(2) : NULL;
    if (pair == NULL) {
        Py_XDECREF(name);
        Py_XDECREF(value);
        return NULL;
    }
    PyTuple_SetItem(pair, 0, name);
    PyTuple_SetItem(pair, 1, value);
    PyObject_GC_UnTrack(pair); /* str and bytes cannot be part of a cycle */
    return pair;
}

/* Leave the input to the Python code, which also raises the error for invalid Unicode. Other
 * errors, such as MemoryError, propagate. */
static inline PyObject *decline(void)
{
    if (PyErr_Occurred()) {
        if (!PyErr_ExceptionMatches(PyExc_UnicodeError))
            return NULL;
        PyErr_Clear();
    }
    return Py_NewRef(Py_None);
}

static inline bool check_argument_count(Py_ssize_t given, Py_ssize_t wanted)
{
    if (given != wanted)
        PyErr_Format(PyExc_TypeError, "expected %zd arguments, got %zd", wanted, given);
    return given == wanted;
}

PyObject *ringlog_encode(PyObject *module, PyObject *const *args, Py_ssize_t nargs);
PyObject *ringlog_measure(PyObject *module, PyObject *const *args, Py_ssize_t nargs);
PyObject *ringlog_decode(PyObject *module, PyObject *const *args, Py_ssize_t nargs);
PyObject *ringlog_make_appender(PyObject *module, PyObject *context);
bool ringlog_init_append(void);
