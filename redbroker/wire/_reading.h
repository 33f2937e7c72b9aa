/* Reads varints and records, for the C files in this folder. See _record_set.c for the format.

   The bytes can come from an attacker: every length is compared with the remaining bytes before it is used. */

#include <stdckdint.h>

constexpr int RECORD_BYTES_MIN = 7; /* one each: length, attributes, two deltas, no key, no value, no headers */

constexpr char ENDS_EARLY[] = "they end early";
constexpr char BEYOND_64_BITS[] = "an offset or a time exceeds 64 bits";

typedef struct {
    const uint8_t *at, *end;
} Cursor;

static int corrupt(const char *why)
{
    PyErr_SetString(PyExc_ValueError, why);
    return -1;
}

[[nodiscard]] static int read_long_varint(Cursor *from, int64_t *value)
{
    uint64_t rest = 0;
    for (int shift = 0;; shift += 7) {
        if (from->at == from->end)
            return corrupt(ENDS_EARLY);
        uint8_t byte = *from->at++;
        if (shift == 63 && byte > 1) /* the tenth byte has only one bit, and is the last */
            return corrupt("a varint exceeds 64 bits");
        rest |= (uint64_t)(byte & 0x7F) << shift;
        if (byte < 0x80)
            break;
    }
    *value = (int64_t)(rest >> 1) ^ -(int64_t)(rest & 1);
    return 0;
}

[[nodiscard]] static inline int read_varint(Cursor *from, int64_t *value)
{
    if (from->end - from->at > 1) { /* nearly all have one or two bytes; the processor predicts these branches */
        uint32_t rest = from->at[0];
        if (rest < 0x80) {
            from->at++;
            *value = (int64_t)(rest >> 1) ^ -(int64_t)(rest & 1);
            return 0;
        }
        if (from->at[1] < 0x80) {
            rest = (rest & 0x7F) | (uint32_t)from->at[1] << 7;
            from->at += 2;
            *value = (int64_t)(rest >> 1) ^ -(int64_t)(rest & 1);
            return 0;
        }
    }
    return read_long_varint(from, value);
}

/* Add two integers. Returns -1 with an error set if the sum exceeds 64 bits. */
[[nodiscard]] static inline int add(int64_t one, int64_t other, int64_t *sum)
{
    return ckd_add(sum, one, other) ? corrupt(BEYOND_64_BITS) : 0;
}

/* Read a length, and find its bytes. A negative length means null: then `begin` is null. */
[[nodiscard]] static inline int read_bytes(Cursor *from, const char **begin, int64_t *size)
{
    if (read_varint(from, size) < 0)
        return -1;
    *begin = nullptr;
    if (*size < 0)
        return 0;
    if (*size > from->end - from->at)
        return corrupt(ENDS_EARLY);
    *begin = (const char *)from->at;
    from->at += *size;
    return 0;
}

/* Check one record and read only its time delta, and whether it has a key. Returns -1 with an error set. */
[[nodiscard]] static inline int skip_record(Cursor *from, int64_t *delta_ms, bool *has_key)
{
    int64_t size, rest;
    const char *begin;
    if (read_varint(from, &size) < 0)
        return -1;
    if (size <= 0 || size > from->end - from->at)
        return corrupt("a record reaches past the end");
    const uint8_t *stop = from->at + size;
    from->at++;
    if (read_varint(from, delta_ms) < 0 || read_varint(from, &rest) < 0 || read_bytes(from, &begin, &rest) < 0)
        return -1;
    *has_key = begin != nullptr;
    if (read_bytes(from, &begin, &rest) < 0 || read_varint(from, &rest) < 0)
        return -1;
    if (rest < 0 || rest > from->end - from->at)
        return corrupt("there are more headers than bytes");
    for (int64_t size_of; rest > 0; rest--) {
        if (read_bytes(from, &begin, &size_of) < 0)
            return -1;
        if (begin == nullptr)
            return corrupt("a header has no key");
        if (read_bytes(from, &begin, &size_of) < 0)
            return -1;
    }
    return from->at == stop ? 0 : corrupt("a record has not the size it states");
}

/* Check the records of a batch, and find the newest time. Returns -1 with an error set. If `keyed` is not null, it
   receives whether all records have a key. */
[[nodiscard]] static int read_newest(Cursor from, Py_ssize_t count, int64_t first_ms, int64_t *newest_ms, bool *keyed)
{
    if (count > (from.end - from.at) / RECORD_BYTES_MIN)
        return corrupt("there are fewer bytes than records take");
    bool all_keyed = true;
    *newest_ms = INT64_MIN;
    for (int64_t delta_ms, time_ms; count > 0; count--) {
        bool has_key;
        if (skip_record(&from, &delta_ms, &has_key) < 0 || add(first_ms, delta_ms, &time_ms) < 0)
            return -1;
        all_keyed &= has_key;
        if (time_ms > *newest_ms)
            *newest_ms = time_ms;
    }
    if (keyed != nullptr)
        *keyed = all_keyed;
    return from.at == from.end ? 0 : corrupt("there are more than it states");
}
