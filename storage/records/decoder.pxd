cimport cython
from ringlog.speedups.native cimport Bytes, Flag, Int64, Output, Size, UInt64
from ringlog.storage.records.chains cimport Chain

@cython.final
cdef class _Column:
    cdef Output valid, ends, data
    cdef Size length, bits

    cdef inline int add(self, Flag is_valid) except -1
    cdef inline int add_field(self, Bytes data, Size at, Size size) except -1

@cython.final
cdef class _Reader:
    cdef Bytes data
    cdef Size at, stop, headers_left
    cdef Int64 number, count, left, first_delta, last_delta, base_time
    cdef Flag has_append_time, is_in_chain
    cdef Size start, end, contents_at, key_at, key_size, value_at, value_size
    cdef Size headers_at, headers_size
    cdef Int64 delta, timestamp
    cdef Flag has_new_headers
    cdef Int64 oldest, newest
    cdef Flag has_keys

    cdef inline int begin(self, Size at, Size stop, Int64 count, Int64 last_delta) except -1
    cdef Flag enter(self, Chain chain, decompress) except -1
    cdef Flag advance(self) except -1 nogil
    cdef inline int _read_head(self) except -1 nogil
    cdef int survey(self) except -1 nogil
    cdef inline bytes content(self, Size at, Size size)

    cdef inline int check_headers(self) except -1 nogil
    cdef inline Flag has_header(self, str name) except -1
    cdef inline int copy_headers(self, _Column names, _Column contents) except -1
    cdef tuple read_headers(self, tuple previous)
    cdef inline tuple _read_header(self, tuple previous, Size index)
    cdef inline Size _header_count(self) except -1 nogil
    cdef inline Size _name_size(self) except -1 nogil
    cdef inline int _check_utf8(self, Size at, Size size) except -1 nogil
    cdef inline int _check_end(self) except -1 nogil

    cdef inline Size _field_size(self) except -2 nogil
    cdef inline Size _skip(self, Size size) noexcept nogil
    cdef inline UInt64 _byte(self) noexcept nogil
    cdef inline int _varint(self, Size bits) except -1 nogil
    cdef int _long_varint(self, UInt64 raw, Size bits) except -1 nogil
    cdef inline void _unzigzag(self, UInt64 raw) noexcept nogil
