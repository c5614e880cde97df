/* The module `ringlog.speedups._c`. */

#include "speedups.h"

#define FASTCALL(function) (PyCFunction)(void (*)(void))(function), METH_FASTCALL

static PyMethodDef functions[] = {
    {"encode", FASTCALL(ringlog_encode), "Encode records, or return None."},
    {"decode", FASTCALL(ringlog_decode), "Decode records, or return None."},
    {"make_appender", ringlog_make_appender, METH_O, "Build a producer's fast path."},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "ringlog.speedups._c",
    .m_size = -1,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__c(void)
{
    return ringlog_init_append() ? PyModule_Create(&definition) : NULL;
}
