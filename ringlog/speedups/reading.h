/* Reading the fields of records.
 *
 * The input is untrusted. Only `read_raw` and `read_field` advance through it, and both check the
 * bytes that are left. Unusually long varints are declined, so no arithmetic can overflow. */

#pragma once

#include "speedups.h"

#define MAX_LENGTH_BYTES 4
#define MAX_TIME_BYTES 8
#define MAX_BASE (INT64_C(1) << 62)
#define LOG_APPEND_TIME_FLAG 0x08

typedef struct {
    const char *next, *end;
} Input;

/* Read a varint without undoing the zigzag encoding. */
static inline bool read_raw(Input *in, int max_bytes, int64_t *raw)
{
    *raw = 0;
    for (int i = 0; i < max_bytes && in->next < in->end; i++) {
        uint8_t byte = (uint8_t)*in->next++;
        *raw |= (int64_t)(byte & 0x7F) << (7 * i);
        if (byte < 0x80)
            return true;
    }
    return false;
}

/* Read a varint that must not be negative. */
static inline bool read_count(Input *in, int64_t *count)
{
    if (!read_raw(in, MAX_LENGTH_BYTES, count) || *count & 1)
        return false;
    *count >>= 1;
    return true;
}

static inline bool read_field(Input *in, Field *field)
{
    int64_t raw;
    if (!read_raw(in, MAX_LENGTH_BYTES, &raw))
        return false;
    *field = (Field){in->next, raw == 1 ? -1 : (Py_ssize_t)(raw >> 1)};
    if (raw == 1)
        return true;
    if (raw & 1 || field->size > in->end - in->next)
        return false;
    in->next += field->size;
    return true;
}

static inline int64_t unzigzag(int64_t raw)
{
    return raw & 1 ? -(raw >> 1) - 1 : raw >> 1;
}

/* Accept what Python's decoder accepts: no overlong form, surrogate or code above U+10FFFF. */
static inline bool is_utf8(Field text)
{
    const uint8_t *next = (const uint8_t *)text.data, *end = next + text.size;
    while (next < end) {
        uint8_t first = *next++;
        if (first < 0x80)
            continue;
        int more = first < 0xE0 ? 1 : first < 0xF0 ? 2 : 3;
        if (first < 0xC2 || first > 0xF4 || more > end - next ||
            *next < (first == 0xE0 ? 0xA0 : first == 0xF0 ? 0x90 : 0x80) ||
            *next > (first == 0xED ? 0x9F : first == 0xF4 ? 0x8F : 0xBF))
            return false;
        while (more--)
            if ((*next++ & 0xC0) != 0x80)
                return false;
    }
    return true;
}

/* Validate the rest of a record. */
static inline bool check_headers(Input *in, int64_t *headers_left)
{
    Field name, value;
    int64_t count;
    if (!read_count(in, &count) || (*headers_left -= count) < 0)
        return false;
    for (Py_ssize_t i = 0; i < count; i++) {
        if (!read_field(in, &name) || name.size < 0 || !read_field(in, &value) || !is_utf8(name))
            return false;
    }
    return in->next == in->end;
}
