/* Encodes and decodes the records inside a batch. record_set.py uses it if it could be compiled.

     length varint | attributes i8 | timestampDelta varlong | offsetDelta varint
     keyLength varint, -1 null | key | valueLength varint, -1 null | value
     headerCount varint | { keyLength varint | key | valueLength varint, -1 null | value } * headerCount

   `iter_decoded_records` and `append_record` in record_set.py are the specification, and ten times slower. Both
   return the same.
   For malformed bytes, this module raises a ValueError with the same sentence.

   The bytes can come from an attacker. Every length is compared with the remaining bytes before it is used, and memory
   is only allocated for bytes that exist. If the owner of a bytearray changes it meanwhile, the records are wrong, but
   no memory outside the buffer is read. */

#include <Python.h>
#include <stdint.h>

/* `new_record` builds a tuple without Python's constructor, so it must set each field that the constructor sets. A new
   field would cause wrong results, and no compiler error. Before you allow another version, compare its
   `PyTupleObject`, check that it can free a tuple with null items, and run tests/wire with it. */
#if PY_VERSION_HEX >= 0x03100000
#error "this version of RedBroker has the compiled decoder only for Python 3.14 and 3.15"
#endif

#include "_reading.h"

/* The values that all records of a call share. References are borrowed, except `time`. */
typedef struct {
    PyTypeObject *kind;
    PyObject *before, *behind, *no_headers;
    int64_t base_offset, first_ms;
    PyObject *time; /* of the last record, or of all */
    int64_t delta_ms;
    bool one_time, plain; /* all records have one time; the shape has no objects that can be in a reference cycle */
} Call;

static inline PyObject *read_nullable(Cursor *from)
{
    const char *begin;
    int64_t size;
    if (read_bytes(from, &begin, &size) < 0)
        return nullptr;
    return begin == nullptr ? Py_NewRef(Py_None) : PyBytes_FromStringAndSize(begin, (Py_ssize_t)size);
}

static PyObject *read_header(Cursor *from)
{
    const char *begin;
    int64_t size;
    if (read_bytes(from, &begin, &size) < 0)
        return nullptr;
    if (begin == nullptr) {
        corrupt("a header has no key");
        return nullptr;
    }
    PyObject *key = PyUnicode_DecodeUTF8(begin, (Py_ssize_t)size, "strict");
    if (key == nullptr) {
        if (PyErr_ExceptionMatches(PyExc_UnicodeDecodeError))
            corrupt("the key of a header is not UTF-8");
        return nullptr;
    }
    PyObject *value = read_nullable(from);
    PyObject *header = value == nullptr ? nullptr : PyTuple_Pack(2, key, value);
    Py_DECREF(key);
    Py_XDECREF(value);
    return header;
}

static PyObject *read_headers(Cursor *from)
{
    int64_t count;
    if (read_varint(from, &count) < 0)
        return nullptr;
    if (count < 0 || count > from->end - from->at) {
        corrupt("there are more headers than bytes");
        return nullptr;
    }
    PyObject *headers = PyList_New(0); /* grows with the headers that exist */
    for (; headers != nullptr && count > 0; count--) {
        PyObject *header = read_header(from);
        if (header == nullptr || PyList_Append(headers, header) < 0)
            Py_CLEAR(headers);
        Py_XDECREF(header);
    }
    return headers;
}

/* Create a named tuple. Its fields are not set yet, so the garbage collector must not track it. */
static inline PyObject *new_record(PyTypeObject *kind, Py_ssize_t nfields)
{
    PyObject *record = kind->tp_alloc(kind, nfields);
    if (record == nullptr)
        return nullptr;
    PyObject_GC_UnTrack(record);
    ((PyTupleObject *)record)->ob_hash = -1; /* not computed yet; tp_alloc leaves 0, which would be a valid hash */
    return record;
}

static inline PyObject *time_of(Call *call, int64_t delta_ms)
{
    if (call->time == nullptr || (!call->one_time && delta_ms != call->delta_ms)) {
        int64_t time_ms;
        if (add(call->first_ms, delta_ms, &time_ms) < 0)
            return nullptr;
        Py_XSETREF(call->time, PyLong_FromLongLong(time_ms));
        call->delta_ms = delta_ms;
    }
    return Py_XNewRef(call->time);
}

/* Set the next field, and take over the reference. Returns -1 if `value` is null. */
static inline int set(PyObject *record, Py_ssize_t *field, PyObject *value)
{
    if (value == nullptr)
        return -1;
    PyTuple_SET_ITEM(record, *field, value);
    ++*field;
    return 0;
}

/* Read one record into a named tuple. Returns -1 with an error set. */
static inline int read_record(Cursor *from, Call *call, PyObject *record)
{
    int64_t size, delta_ms, delta, offset;
    if (read_varint(from, &size) < 0)
        return -1;
    if (size <= 0 || size > from->end - from->at)
        return corrupt("a record reaches past the end");
    const uint8_t *stop = from->at + size;
    from->at++; /* the attributes of a record are not used */
    if (read_varint(from, &delta_ms) < 0 || read_varint(from, &delta) < 0)
        return -1;

    Py_ssize_t field = 0, offset_field = PyTuple_GET_SIZE(call->before);
    while (field < offset_field)
        set(record, &field, Py_NewRef(PyTuple_GET_ITEM(call->before, field)));
    field += 2; /* offset and time are set after the record has been checked */
    if (set(record, &field, read_nullable(from)) < 0 || set(record, &field, read_nullable(from)) < 0)
        return -1;
    bool headers = from->at < from->end && *from->at != 0;
    if (headers) {
        if (set(record, &field, read_headers(from)) < 0)
            return -1;
    } else if (from->at == from->end) {
        return corrupt(ENDS_EARLY);
    } else {
        from->at++;
        set(record, &field, Py_NewRef(call->no_headers));
    }
    if (from->at != stop) /* also finds each length that was too large */
        return corrupt("a record has not the size it states");
    for (Py_ssize_t each = 0; each < PyTuple_GET_SIZE(call->behind); each++)
        set(record, &field, Py_NewRef(PyTuple_GET_ITEM(call->behind, each)));

    if (add(call->base_offset, delta, &offset) < 0 ||
        set(record, &offset_field, PyLong_FromLongLong(offset)) < 0 ||
        set(record, &offset_field, time_of(call, delta_ms)) < 0)
        return -1;
    /* A record of bytes, text and numbers cannot be in a reference cycle. The garbage collector would visit all
       buffered records again and again, so it does not track them. */
    if (headers || !call->plain)
        PyObject_GC_Track(record);
    return 0;
}

static PyObject *read_records(Cursor *from, Py_ssize_t count, Call *call)
{
    if (count > (from->end - from->at) / RECORD_BYTES_MIN) {
        corrupt("there are fewer bytes than records take");
        return nullptr;
    }
    Py_ssize_t nfields = PyTuple_GET_SIZE(call->before) + 5 + PyTuple_GET_SIZE(call->behind);
    PyObject *records = PyList_New(count > 0 ? count : 0);
    if (records == nullptr)
        return nullptr;
    PyObject_GC_UnTrack(records); /* the garbage collector must not visit a list that is not full */
    for (Py_ssize_t place = 0; place < count; place++) {
        PyObject *record = new_record(call->kind, nfields);
        if (record == nullptr)
            goto failed;
        PyList_SET_ITEM(records, place, record);
        if (read_record(from, call, record) < 0)
            goto failed;
    }
    if (from->at != from->end) {
        corrupt("there are more than it states");
        goto failed;
    }
    PyObject_GC_Track(records);
    return records;
failed:
    Py_DECREF(records);
    return nullptr;
}

static PyObject *newest_time(PyObject *, PyObject *const *args, Py_ssize_t nargs)
{
    Py_buffer data;
    if (nargs != 3) {
        PyErr_SetString(PyExc_TypeError, "newest_time(data, count, first_ms)");
        return nullptr;
    }
    Py_ssize_t count = PyLong_AsSsize_t(args[1]);
    if (count == -1 && PyErr_Occurred())
        return nullptr;
    int64_t first_ms = PyLong_AsLongLong(args[2]), newest_ms = INT64_MIN;
    if ((first_ms == -1 && PyErr_Occurred()) || PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE) < 0)
        return nullptr;
    const uint8_t *begin = data.len > 0 ? data.buf : (const uint8_t *)"";
    bool failed = read_newest((Cursor){begin, begin + data.len}, count, first_ms, &newest_ms, nullptr) < 0;
    PyBuffer_Release(&data);
    return failed ? nullptr : PyLong_FromLongLong(newest_ms);
}

static PyObject *count_headers(PyObject *, PyObject *buffer)
{
    Py_buffer data;
    if (PyObject_GetBuffer(buffer, &data, PyBUF_SIMPLE) < 0)
        return nullptr;
    const uint8_t *start = data.len > 0 ? data.buf : (const uint8_t *)"";
    Cursor from = {start, start + data.len};
    const char *begin;
    int64_t total = 0, size, number;
    while (from.at < from.end && read_varint(&from, &size) == 0 && size > 0 && size <= from.end - from.at) {
        const uint8_t *stop = from.at++ + size;
        if (read_varint(&from, &number) < 0 || read_varint(&from, &number) < 0 ||
            read_bytes(&from, &begin, &number) < 0 || read_bytes(&from, &begin, &number) < 0 ||
            read_varint(&from, &number) < 0 || number < 0 || number > from.end - from.at)
            break;
        total += number;
        if (from.at > stop)
            break;
        from.at = stop;
    }
    PyErr_Clear(); /* the decoder reports it */
    PyBuffer_Release(&data);
    return PyLong_FromLongLong(total);
}

static bool all_atomic(PyObject *fields)
{
    for (Py_ssize_t each = 0; each < PyTuple_GET_SIZE(fields); each++)
        if (PyObject_IS_GC(PyTuple_GET_ITEM(fields, each)))
            return false;
    return true;
}

/* Read (type of named tuple, tuple, tuple). Returns -1 with an error set if `shape` is something else. */
static int read_shape(PyObject *shape, Call *call)
{
    if (PyTuple_CheckExact(shape) && PyTuple_GET_SIZE(shape) == 3) {
        PyObject *kind = PyTuple_GET_ITEM(shape, 0);
        call->before = PyTuple_GET_ITEM(shape, 1);
        call->behind = PyTuple_GET_ITEM(shape, 2);
        call->kind = (PyTypeObject *)kind;
        if (PyTuple_CheckExact(call->before) && PyTuple_CheckExact(call->behind) && PyType_Check(kind) &&
            PyType_IsSubtype(call->kind, &PyTuple_Type) && call->kind != &PyTuple_Type &&
            call->kind->tp_basicsize == PyTuple_Type.tp_basicsize &&
            call->kind->tp_itemsize == PyTuple_Type.tp_itemsize && call->kind->tp_dictoffset == 0 &&
            call->kind->tp_alloc == PyType_GenericAlloc && call->kind->tp_finalize == nullptr) {
            call->plain = all_atomic(call->before) && all_atomic(call->behind);
            return 0;
        }
    }
    PyErr_SetString(PyExc_TypeError, "a shape is (type of named tuples, tuple, tuple)");
    return -1;
}

static PyObject *decode_records(PyObject *, PyObject *const *args, Py_ssize_t nargs)
{
    Call call = {};
    Py_buffer data;
    if (nargs != 6) {
        PyErr_SetString(PyExc_TypeError, "decode_records(data, count, base_offset, first_ms, append_time_ms, shape)");
        return nullptr;
    }
    Py_ssize_t count = PyLong_AsSsize_t(args[1]);
    if (count == -1 && PyErr_Occurred())
        return nullptr;
    call.base_offset = PyLong_AsLongLong(args[2]);
    if (call.base_offset == -1 && PyErr_Occurred())
        return nullptr;
    call.first_ms = PyLong_AsLongLong(args[3]);
    if (call.first_ms == -1 && PyErr_Occurred())
        return nullptr;
    if (args[4] != Py_None && !PyLong_CheckExact(args[4])) {
        PyErr_SetString(PyExc_TypeError, "append_time_ms is an int or None");
        return nullptr;
    }
    if (read_shape(args[5], &call) < 0 || PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE) < 0)
        return nullptr;
    call.one_time = args[4] != Py_None;
    call.time = call.one_time ? Py_NewRef(args[4]) : nullptr;
    call.no_headers = PyTuple_New(0);
    const uint8_t *begin = data.len > 0 ? data.buf : (const uint8_t *)""; /* an empty buffer can have no address */
    Cursor from = {begin, begin + data.len};
    PyObject *records = call.no_headers == nullptr ? nullptr : read_records(&from, count, &call);
    Py_XDECREF(call.no_headers);
    Py_XDECREF(call.time);
    PyBuffer_Release(&data);
    return records;
}

/* --- encoding ---------------------------------------------------------------------------------------------------- */

constexpr int RECORD_BYTES_MAX = 52; /* without key, value and headers: five varints, the attributes, and no headers */

static inline uint64_t zig_zag(int64_t value)
{
    return (uint64_t)value << 1 ^ (value < 0 ? UINT64_MAX : 0);
}

static inline Py_ssize_t varint_size(int64_t value)
{
    Py_ssize_t size = 1;
    for (uint64_t rest = zig_zag(value); rest >= 0x80; rest >>= 7)
        size++;
    return size;
}

static inline uint8_t *write_varint(uint8_t *to, int64_t value)
{
    uint64_t rest = zig_zag(value);
    for (; rest >= 0x80; rest >>= 7)
        *to++ = (uint8_t)(rest | 0x80);
    *to++ = (uint8_t)rest;
    return to;
}

/* The size of a key or value with its length. */
static inline Py_ssize_t nullable_size(PyObject *data)
{
    return data == Py_None ? 1 : varint_size(PyBytes_GET_SIZE(data)) + PyBytes_GET_SIZE(data);
}

static inline uint8_t *write_bytes(uint8_t *to, PyObject *data)
{
    memcpy(to, PyBytes_AS_STRING(data), (size_t)PyBytes_GET_SIZE(data));
    return to + PyBytes_GET_SIZE(data);
}

static inline uint8_t *write_nullable(uint8_t *to, PyObject *data)
{
    return data == Py_None ? write_varint(to, -1) : write_bytes(write_varint(to, PyBytes_GET_SIZE(data)), data);
}

/* Add the size of a bytes object, or of None. Returns -1 with an error set if it is something else. */
static inline int add_size(PyObject *data, Py_ssize_t *total)
{
    if (data == Py_None)
        return 0;
    if (!PyBytes_Check(data)) {
        PyErr_Format(PyExc_TypeError, "keys and values are bytes or None, not %s", Py_TYPE(data)->tp_name);
        return -1;
    }
    if (PyBytes_GET_SIZE(data) > PY_SSIZE_T_MAX / 2 - *total) {
        PyErr_NoMemory();
        return -1;
    }
    *total += PyBytes_GET_SIZE(data);
    return 0;
}

static int add_sizes(PyObject *column, Py_ssize_t *total)
{
    for (Py_ssize_t place = 0; place < PyTuple_GET_SIZE(column); place++)
        if (add_size(PyTuple_GET_ITEM(column, place), total) < 0)
            return -1;
    return 0;
}

/* The columns of a batch, all tuples except `headers`, which is a dictionary: position -> encoded headers. */
typedef struct {
    PyObject *values, *keys, *headers, *since, *times_ms; /* `keys` can be None */
} Columns;

/* Write all records. Returns the end, or null with an error set. */
static uint8_t *write_records(uint8_t *to, const Columns *from)
{
    int64_t first_ms = 0, delta_ms = 0;
    Py_ssize_t run = 0, runs = PyTuple_GET_SIZE(from->since), next = 0;
    bool have_headers = PyDict_GET_SIZE(from->headers) > 0;
    for (Py_ssize_t place = 0; place < PyTuple_GET_SIZE(from->values); place++) {
        if (place == next) { /* another time */
            int64_t time_ms = PyLong_AsLongLong(PyTuple_GET_ITEM(from->times_ms, run));
            next = ++run < runs ? PyLong_AsSsize_t(PyTuple_GET_ITEM(from->since, run)) : -1;
            if (PyErr_Occurred())
                return nullptr;
            if (run == 1)
                first_ms = time_ms;
            delta_ms = (int64_t)((uint64_t)time_ms - (uint64_t)first_ms);
        }
        PyObject *key = from->keys == Py_None ? Py_None : PyTuple_GET_ITEM(from->keys, place);
        PyObject *value = PyTuple_GET_ITEM(from->values, place), *headers = nullptr;
        if (have_headers) {
            PyObject *number = PyLong_FromSsize_t(place);
            headers = number == nullptr ? nullptr : PyDict_GetItemWithError(from->headers, number);
            Py_XDECREF(number);
            if (headers == nullptr && PyErr_Occurred())
                return nullptr;
            if (headers == Py_None)
                headers = nullptr;
        }
        to = write_varint(to, 1 + varint_size(delta_ms) + varint_size(place) + nullable_size(key) +
                                  nullable_size(value) + (headers == nullptr ? 1 : PyBytes_GET_SIZE(headers)));
        *to++ = 0; /* the attributes of a record are not used */
        to = write_nullable(write_nullable(write_varint(write_varint(to, delta_ms), place), key), value);
        if (headers == nullptr)
            *to++ = 0;
        else
            to = write_bytes(to, headers);
    }
    return to;
}

static PyObject *encode_columns(const Columns *from)
{
    Py_ssize_t count = PyTuple_GET_SIZE(from->values), total = 0;
    if ((from->keys != Py_None && PyTuple_GET_SIZE(from->keys) != count) ||
        PyTuple_GET_SIZE(from->since) == 0 || PyTuple_GET_SIZE(from->since) != PyTuple_GET_SIZE(from->times_ms)) {
        PyErr_SetString(PyExc_ValueError, "the columns have different lengths");
        return nullptr;
    }
    if (add_sizes(from->values, &total) < 0 || (from->keys != Py_None && add_sizes(from->keys, &total) < 0))
        return nullptr;
    PyObject *place, *headers;
    for (Py_ssize_t at = 0; PyDict_Next(from->headers, &at, &place, &headers);)
        if (add_size(headers, &total) < 0)
            return nullptr;
    PyObject *joined = PyBytes_FromStringAndSize(nullptr, total + count * RECORD_BYTES_MAX);
    if (joined == nullptr)
        return nullptr;
    uint8_t *begin = (uint8_t *)PyBytes_AS_STRING(joined), *end = write_records(begin, from);
    if (end == nullptr)
        Py_CLEAR(joined);
    else
        _PyBytes_Resize(&joined, end - begin);
    return joined;
}

static PyObject *encode_records(PyObject *, PyObject *const *args, Py_ssize_t nargs)
{
    if (nargs != 5 || !PyDict_CheckExact(args[2])) {
        PyErr_SetString(PyExc_TypeError, "encode_records(values, keys, headers, since, times_ms)");
        return nullptr;
    }
    Columns from = {
        .values = PySequence_Tuple(args[0]), /* tuples: nothing can change them meanwhile */
        .keys = args[1] == Py_None ? Py_NewRef(Py_None) : PySequence_Tuple(args[1]),
        .headers = PyDict_Copy(args[2]),
        .since = PySequence_Tuple(args[3]),
        .times_ms = PySequence_Tuple(args[4]),
    };
    PyObject *joined = nullptr;
    if (from.values != nullptr && from.keys != nullptr && from.headers != nullptr && from.since != nullptr &&
        from.times_ms != nullptr)
        joined = encode_columns(&from);
    Py_XDECREF(from.values);
    Py_XDECREF(from.keys);
    Py_XDECREF(from.headers);
    Py_XDECREF(from.since);
    Py_XDECREF(from.times_ms);
    return joined;
}

static PyMethodDef FUNCTIONS[] = {
    {"decode_records", (PyCFunction)(void (*)(void))decode_records, METH_FASTCALL,
     "As record_set.decode_records, but raises ValueError instead of CORRUPT_MESSAGE."},
    {"encode_records", (PyCFunction)(void (*)(void))encode_records, METH_FASTCALL,
     "As record_set.encode_columns, but the headers are encoded already."},
    {"newest_time", (PyCFunction)(void (*)(void))newest_time, METH_FASTCALL,
     "As record_set.newest_time, but raises ValueError instead of CORRUPT_MESSAGE."},
    {"count_headers", count_headers, METH_O, "As record_set.count_headers."},
    {},
};

static PyModuleDef_Slot SLOTS[] = {
    {Py_mod_multiple_interpreters, Py_MOD_PER_INTERPRETER_GIL_SUPPORTED},
    {Py_mod_gil, Py_MOD_GIL_NOT_USED},
    {},
};

static struct PyModuleDef MODULE = {
    PyModuleDef_HEAD_INIT, .m_name = "_record_set", .m_methods = FUNCTIONS, .m_slots = SLOTS,
};

PyMODINIT_FUNC PyInit__record_set(void)
{
    return PyModuleDef_Init(&MODULE);
}
