/* The usual case of `RealFile.pread_cached`. Python can pass flags only to a read into an existing
 * buffer, and must then copy the result. */

#include "speedups.h"

#ifdef __linux__
#include <sys/uio.h>
#endif

/* read_cached(fd, size, position) -> the bytes, if all of them are in the page cache */
PyObject *ringlog_read_cached(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    (void)module;
    int64_t fd, size, position;
    if (!check_argument_count(nargs, 3) || !integer_of(args[0], 0, INT32_MAX, &fd) ||
        !integer_of(args[1], 1, INT32_MAX, &size) || !integer_of(args[2], 0, INT64_MAX, &position))
        return decline();
#ifdef RWF_NOWAIT
    PyObject *data = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (data == NULL)
        return NULL;
    struct iovec place = {PyBytes_AsString(data), (size_t)size};
    ssize_t count;
    Py_BEGIN_ALLOW_THREADS
    count = preadv2((int)fd, &place, 1, (off_t)position, RWF_NOWAIT);
    Py_END_ALLOW_THREADS
    if (count == size)
        return data;
    Py_DECREF(data);
#endif
    return decline();
}
