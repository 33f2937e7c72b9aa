/* Reads Produce requests that repeat an earlier one with other batches, and encodes their responses. The loops of
   broker/repeated/produce.py and engine/log/recent.py, which say what the bytes mean.

   A request that differs in anything is left to the caller, and so is each batch that Kafka's checks might reject or
   change. So no error is raised for wrong bytes, and api/produce.py remains the specification: a test sends the same
   requests both ways.

   The bytes can come from an attacker: every length is compared with the remaining bytes before it is used. */

#include <Python.h>
#include <stdint.h>
#include <string.h>

#include "_reading.h"

constexpr int HEAD_BYTES = 4; /* api key, version */
constexpr int AROUND_AT = 8; /* after the correlation id */
constexpr int COPIED_BYTES_MAX = 16'384; /* a larger batch stays in its frame */
constexpr int TOGETHER_BYTES_MAX = 1'048'576; /* of several batches, because they may share one call of Redis */
constexpr int TOGETHER_BATCHES_MAX = 1'024;
constexpr int RESULT_BYTES = 30; /* partition, error code, base offset, log append time, log start offset */
constexpr int COUNT_BYTES_MAX = 5;

constexpr int BATCH_BYTES_MIN = 61;
constexpr int LENGTH_END = 12;
constexpr int CRC_END = 21;
constexpr int CODEC_BITS = 0x07;
constexpr int FRESH_MS = 60'000;
constexpr int COUNT_READ = 10'000;
constexpr int RATIO_READ = 50;

static inline uint64_t read_big(const uint8_t *at, int nbytes)
{
    uint64_t value = 0;
    for (int each = 0; each < nbytes; each++)
        value = value << 8 | at[each];
    return value;
}

static inline int32_t read_i32(const uint8_t *at)
{
    return (int32_t)(uint32_t)read_big(at, 4);
}

static inline int64_t read_i64(const uint8_t *at)
{
    return (int64_t)read_big(at, 8);
}

static inline uint8_t *write_big(uint8_t *to, uint64_t value, int nbytes)
{
    for (int each = nbytes - 1; each >= 0; each--, value >>= 8)
        to[each] = (uint8_t)value;
    return to + nbytes;
}

/* What a request must have to repeat an earlier one. References are borrowed. */
typedef struct {
    PyObject *head, *around, *checksum;
    int flexible, keyed; /* no bools, because PyArg_ParseTuple sets them; keyed: each record must have a key */
    int codecs; /* one bit for each that is allowed */
    int partition_count;
    Py_ssize_t bytes_max;
    int64_t now_ms, newest_ms, transactional_from;
} Repeat;

/* A batch inside its request. */
typedef struct {
    int32_t partition;
    const uint8_t *at;
    Py_ssize_t size;
} Batch;

/* What the requests that were read so far have together. */
typedef struct {
    Py_ssize_t batch_count, nbytes;
    long long record_count;
    bool idempotent;
} Totals;

/* Read the length of an array or of a batch. Returns -1 for null, and if the bytes are no length. */
static int64_t take_length(const uint8_t **at, const uint8_t *end, bool flexible)
{
    if (!flexible) {
        if (end - *at < 4)
            return -1;
        *at += 4;
        return read_i32(*at - 4);
    }
    int64_t value = 0;
    for (int shift = 0; shift <= 28 && *at < end; shift += 7) {
        uint8_t byte = *(*at)++;
        value |= (int64_t)(byte & 0x7F) << shift;
        if (byte < 0x80)
            return value - 1;
    }
    return -1;
}

/* In a flexible version, each structure ends with its tagged fields. Returns whether it has none. */
static bool take_no_tags(const uint8_t **at, const uint8_t *end, bool flexible)
{
    return !flexible || (*at < end && *(*at)++ == 0);
}

/* Find the batches of a request that repeats the earlier one, and return their number. Returns 0, without an error, if
   it does not repeat it, or has more than `count_max` batches. */
static Py_ssize_t find_batches(const Repeat *repeat, const uint8_t *frame, Py_ssize_t nbytes, Batch *batches,
                               Py_ssize_t count_max)
{
    Py_ssize_t around = PyBytes_GET_SIZE(repeat->around);
    if (nbytes < AROUND_AT + around || memcmp(frame, PyBytes_AS_STRING(repeat->head), HEAD_BYTES) != 0 ||
        memcmp(frame + AROUND_AT, PyBytes_AS_STRING(repeat->around), (size_t)around) != 0)
        return 0;
    const uint8_t *end = frame + nbytes, *at = frame + AROUND_AT + around;
    int64_t count = take_length(&at, end, repeat->flexible);
    if (count < 1 || count > count_max)
        return 0;
    for (Py_ssize_t index = 0; index < count; index++) {
        if (end - at < 4)
            return 0;
        int32_t partition = read_i32(at);
        at += 4;
        int64_t size = take_length(&at, end, repeat->flexible);
        if (partition < 0 || partition >= repeat->partition_count || size < BATCH_BYTES_MIN || size > end - at)
            return 0;
        batches[index] = (Batch){partition, at, (Py_ssize_t)size};
        at += size;
        if (!take_no_tags(&at, end, repeat->flexible))
            return 0;
    }
    bool topic_ends = take_no_tags(&at, end, repeat->flexible);
    bool request_ends = take_no_tags(&at, end, repeat->flexible);
    return topic_ends && request_ends && at == end ? (Py_ssize_t)count : 0;
}

/* The checks of validation.py and api/produce.py. Returns 0 if they would reject or change the batch, or must read it
   in a thread. Returns -1 with an error set if the checksum could not be computed. */
static int is_correct(const Repeat *repeat, const uint8_t *batch, Py_ssize_t size)
{
    if (size > repeat->bytes_max || read_i32(batch + 8) != size - LENGTH_END || batch[16] != 2 || read_i64(batch) != 0)
        return 0;
    int attributes = (int)read_big(batch + 21, 2), codec = attributes & CODEC_BITS;
    if (attributes & ~CODEC_BITS || !(repeat->codecs >> codec & 1))
        return 0;
    int32_t count = read_i32(batch + 57), sequence = read_i32(batch + 53);
    if (count < 1 || read_i32(batch + 23) != count - 1)
        return 0;
    int64_t first_ms = read_i64(batch + 27), stated_ms = read_i64(batch + 35), producer = read_i64(batch + 43);
    if (producer >= 0 ? sequence < 0 || batch[51] > 127 || producer >= repeat->transactional_from : producer != -1)
        return 0;
    if (stated_ms > repeat->newest_ms)
        return 0;
    if (codec) {
        int64_t most = (size - BATCH_BYTES_MIN) * RATIO_READ / RECORD_BYTES_MIN;
        if (repeat->keyed || count > COUNT_READ || count > most || stated_ms < 0 || stated_ms < first_ms ||
            (count == 1 ? stated_ms != first_ms : stated_ms == first_ms && stated_ms < repeat->now_ms - FRESH_MS))
            return 0;
    } else {
        int64_t newest_ms;
        bool keyed;
        if (read_newest((Cursor){batch + BATCH_BYTES_MIN, batch + size}, count, first_ms, &newest_ms, &keyed) < 0) {
            PyErr_Clear();
            return 0;
        }
        if ((newest_ms < -1 ? -1 : newest_ms) != stated_ms || (repeat->keyed && !keyed))
            return 0;
    }
    PyObject *view = PyMemoryView_FromMemory((char *)batch + CRC_END, size - CRC_END, PyBUF_READ);
    PyObject *crc = view == nullptr ? nullptr : PyObject_CallOneArg(repeat->checksum, view);
    Py_XDECREF(view);
    if (crc == nullptr)
        return -1;
    uint64_t computed = PyLong_AsUnsignedLongLong(crc);
    Py_DECREF(crc);
    return PyErr_Occurred() ? -1 : computed == read_big(batch + 17, 4);
}

/* The batch as an object of its own. A large one is not copied. */
static PyObject *keep(PyObject *frame, const uint8_t *begin, const uint8_t *batch, Py_ssize_t size)
{
    if (size < COPIED_BYTES_MAX)
        return PyBytes_FromStringAndSize((const char *)batch, size);
    PyObject *whole = PyMemoryView_FromObject(frame);
    PyObject *part = whole == nullptr ? nullptr : PySequence_GetSlice(whole, batch - begin, batch - begin + size);
    Py_XDECREF(whole);
    return part;
}

static int append_new(PyObject *list, PyObject *value)
{
    bool failed = value == nullptr || PyList_Append(list, value) < 0;
    Py_XDECREF(value);
    return failed ? -1 : 0;
}

/* Add the batches of one request to `totals`, if all are correct and can be appended with the earlier ones. Returns as
   `is_correct`. */
static int accept_batches(const Repeat *repeat, const Batch *batches, Py_ssize_t count, Totals *totals)
{
    Totals sum = *totals;
    for (const Batch *batch = batches; batch < batches + count; batch++) {
        bool idempotent = batch->at[43] < 0x80; /* then a call can be sent again, so the others need another one */
        sum.nbytes += batch->size;
        if (sum.batch_count > 0 && (idempotent != sum.idempotent || sum.nbytes > TOGETHER_BYTES_MAX))
            return 0;
        int correct = is_correct(repeat, batch->at, batch->size);
        if (correct <= 0)
            return correct;
        sum.idempotent = idempotent;
        sum.batch_count++;
        sum.record_count += read_i32(batch->at + 57);
    }
    *totals = sum;
    return 1;
}

/* Return the list of a partition in `by_partition`, which is added if necessary. The reference is borrowed. */
static PyObject *ensure_list(PyObject *by_partition, PyObject *partition)
{
    PyObject *list = PyDict_GetItemWithError(by_partition, partition);
    if (list != nullptr || PyErr_Occurred())
        return list;
    list = PyList_New(0);
    bool failed = list == nullptr || PyDict_SetItem(by_partition, partition, list) < 0;
    Py_XDECREF(list);
    return failed ? nullptr : list;
}

/* Add each batch of a request to the list of its partition. Returns the tuple (correlation id, partition...). */
static PyObject *collect_batches(PyObject *frame, const uint8_t *begin, const Batch *batches, Py_ssize_t count,
                                 PyObject *by_partition)
{
    PyObject *request = PyTuple_New(1 + count);
    if (request == nullptr)
        return nullptr;
    PyObject *correlation_id = PyLong_FromLong(read_i32(begin + HEAD_BYTES));
    PyTuple_SET_ITEM(request, 0, correlation_id);
    bool failed = correlation_id == nullptr;
    for (Py_ssize_t index = 0; !failed && index < count; index++) {
        PyObject *partition = PyLong_FromLong(batches[index].partition);
        PyTuple_SET_ITEM(request, 1 + index, partition);
        PyObject *list = partition == nullptr ? nullptr : ensure_list(by_partition, partition);
        failed = list == nullptr || append_new(list, keep(frame, begin, batches[index].at, batches[index].size)) < 0;
    }
    if (failed)
        Py_CLEAR(request);
    return request;
}

static PyObject *read_repeated(PyObject *, PyObject *args)
{
    Repeat repeat;
    PyObject *frames;
    long long now_ms, newest_ms, transactional_from;
    if (!PyArg_ParseTuple(args, "O!(SSpipinLO)LL:read_repeated", &PyList_Type, &frames, &repeat.head, &repeat.around,
                          &repeat.flexible, &repeat.partition_count, &repeat.keyed, &repeat.codecs, &repeat.bytes_max,
                          &transactional_from, &repeat.checksum, &now_ms, &newest_ms))
        return nullptr;
    if (PyBytes_GET_SIZE(repeat.head) != HEAD_BYTES) {
        PyErr_SetString(PyExc_ValueError, "a head is api key and version");
        return nullptr;
    }
    repeat.now_ms = now_ms, repeat.newest_ms = newest_ms, repeat.transactional_from = transactional_from;
    PyObject *requests = PyList_New(0), *by_partition = PyDict_New();
    Batch batches[TOGETHER_BATCHES_MAX];
    Totals totals = {};
    int correct = requests != nullptr && by_partition != nullptr ? 1 : -1;
    for (Py_ssize_t place = 0; correct > 0 && place < PyList_GET_SIZE(frames); place++) {
        PyObject *frame = PyList_GET_ITEM(frames, place);
        const uint8_t *begin;
        Py_ssize_t nbytes;
        if (PyBytes_CheckExact(frame)) {
            begin = (const uint8_t *)PyBytes_AS_STRING(frame), nbytes = PyBytes_GET_SIZE(frame);
        } else if (PyByteArray_CheckExact(frame)) {
            begin = (const uint8_t *)PyByteArray_AS_STRING(frame), nbytes = PyByteArray_GET_SIZE(frame);
        } else {
            break; /* the reason to close the connection */
        }
        Py_ssize_t count = find_batches(&repeat, begin, nbytes, batches, TOGETHER_BATCHES_MAX - totals.batch_count);
        if (count == 0)
            break;
        correct = accept_batches(&repeat, batches, count, &totals);
        if (correct > 0 && append_new(requests, collect_batches(frame, begin, batches, count, by_partition)) < 0)
            correct = -1;
    }
    PyObject *found = nullptr;
    if (correct >= 0)
        found = Py_BuildValue("OOnLn", requests, by_partition, totals.batch_count, totals.record_count, totals.nbytes);
    Py_XDECREF(requests);
    Py_XDECREF(by_partition);
    return found;
}

static inline uint8_t *write_bytes(uint8_t *to, PyObject *bytes)
{
    size_t size = (size_t)PyBytes_GET_SIZE(bytes);
    return (uint8_t *)memcpy(to, PyBytes_AS_STRING(bytes), size) + size;
}

/* Write the length of an array. */
static uint8_t *write_length(uint8_t *to, uint32_t length, bool flexible)
{
    if (!flexible)
        return write_big(to, length, 4);
    for (length++; length >= 0x80; length >>= 7)
        *to++ = (uint8_t)(length | 0x80);
    *to++ = (uint8_t)length;
    return to;
}

/* Write the result of the next batch of a partition. Returns null with an error set if `stored` has none. */
static uint8_t *write_result(uint8_t *to, PyObject *partition, PyObject *stored)
{
    PyObject *entry = PyDict_GetItemWithError(stored, partition), *base_offset = nullptr;
    bool is_pair = entry != nullptr && PyTuple_Check(entry) && PyTuple_GET_SIZE(entry) == 2;
    if (is_pair && PyIter_Check(PyTuple_GET_ITEM(entry, 0)))
        base_offset = PyIter_Next(PyTuple_GET_ITEM(entry, 0));
    if (base_offset == nullptr) {
        PyErr_SetString(PyExc_ValueError, "each batch needs one offset");
        return nullptr;
    }
    to = write_big(to, (uint64_t)PyLong_AsLong(partition), 4);
    to = write_big(to, 0, 2); /* no error */
    to = write_big(to, (uint64_t)PyLong_AsLongLong(base_offset), 8);
    to = write_big(to, UINT64_MAX, 8); /* no log append time */
    to = write_big(to, (uint64_t)PyLong_AsLongLong(PyTuple_GET_ITEM(entry, 1)), 8);
    Py_DECREF(base_offset);
    return PyErr_Occurred() ? nullptr : to;
}

/* size i32 | correlation id i32 | head | number of results | for each batch: result, after_result | tail */
static PyObject *encode_responses(PyObject *, PyObject *args)
{
    PyObject *head, *after_result, *tail, *requests, *stored;
    int flexible;
    if (!PyArg_ParseTuple(args, "(SSSp)O!O!:encode_responses", &head, &after_result, &tail, &flexible, &PyList_Type,
                          &requests, &PyDict_Type, &stored))
        return nullptr;
    Py_ssize_t capacity = 0;
    for (Py_ssize_t place = 0; place < PyList_GET_SIZE(requests); place++) {
        PyObject *request = PyList_GET_ITEM(requests, place);
        if (!PyTuple_Check(request) || PyTuple_GET_SIZE(request) < 1) {
            PyErr_SetString(PyExc_ValueError, "a request is a tuple of its correlation id and its partitions");
            return nullptr;
        }
        capacity += 8 + PyBytes_GET_SIZE(head) + COUNT_BYTES_MAX + PyBytes_GET_SIZE(tail);
        capacity += (PyTuple_GET_SIZE(request) - 1) * (RESULT_BYTES + PyBytes_GET_SIZE(after_result));
    }
    PyObject *joined = PyBytes_FromStringAndSize(nullptr, capacity);
    if (joined == nullptr)
        return nullptr;
    uint8_t *begin = (uint8_t *)PyBytes_AS_STRING(joined), *to = begin;
    for (Py_ssize_t place = 0; place < PyList_GET_SIZE(requests); place++) {
        PyObject *request = PyList_GET_ITEM(requests, place);
        uint8_t *size_at = to;
        to = write_big(to + 4, (uint64_t)PyLong_AsLong(PyTuple_GET_ITEM(request, 0)), 4);
        to = write_bytes(to, head);
        to = write_length(to, (uint32_t)PyTuple_GET_SIZE(request) - 1, flexible);
        for (Py_ssize_t index = 1; index < PyTuple_GET_SIZE(request); index++) {
            to = write_result(to, PyTuple_GET_ITEM(request, index), stored);
            if (to == nullptr) {
                Py_DECREF(joined);
                return nullptr;
            }
            to = write_bytes(to, after_result);
        }
        to = write_bytes(to, tail);
        write_big(size_at, (uint64_t)(to - size_at - 4), 4);
    }
    return _PyBytes_Resize(&joined, to - begin) < 0 ? nullptr : joined;
}

/* Copy neighbouring batches into `buffer`, with their offsets and leader epoch. Returns three lists with one number per
   batch: the position after it, the offset after it, and the records up to there. */
static PyObject *place_batches(PyObject *, PyObject *args)
{
    Py_buffer buffer;
    PyObject *batches;
    Py_ssize_t at;
    long long offset, records;
    int epoch;
    if (!PyArg_ParseTuple(args, "w*nO!LiL:place_batches", &buffer, &at, &PyList_Type, &batches, &offset, &epoch,
                          &records))
        return nullptr;
    Py_ssize_t count = PyList_GET_SIZE(batches);
    PyObject *lists[3] = {PyList_New(count), PyList_New(count), PyList_New(count)};
    bool failed = lists[0] == nullptr || lists[1] == nullptr || lists[2] == nullptr;
    for (Py_ssize_t place = 0; !failed && place < count; place++) {
        Py_buffer batch;
        if (PyObject_GetBuffer(PyList_GET_ITEM(batches, place), &batch, PyBUF_SIMPLE) < 0) {
            failed = true;
            break;
        }
        if (batch.len < BATCH_BYTES_MIN || at < 0 || at > buffer.len || batch.len > buffer.len - at) {
            PyErr_SetString(PyExc_ValueError, "a batch does not fit");
            failed = true;
        } else {
            uint8_t *to = (uint8_t *)memcpy((uint8_t *)buffer.buf + at, batch.buf, (size_t)batch.len);
            write_big(write_big(write_big(to, (uint64_t)offset, 8), (uint64_t)(batch.len - LENGTH_END), 4),
                      (uint64_t)epoch, 4);
            at += batch.len, offset += read_i32(to + 23) + 1, records += read_i32(to + 57);
            long long numbers[3] = {at, offset, records};
            for (int each = 0; each < 3; each++) {
                PyObject *number = PyLong_FromLongLong(numbers[each]);
                failed |= number == nullptr;
                PyList_SET_ITEM(lists[each], place, number);
            }
        }
        PyBuffer_Release(&batch);
    }
    PyBuffer_Release(&buffer);
    PyObject *placed = failed ? nullptr : PyTuple_Pack(3, lists[0], lists[1], lists[2]);
    for (int each = 0; each < 3; each++)
        Py_XDECREF(lists[each]);
    return placed;
}

static PyMethodDef FUNCTIONS[] = {
    {"read_repeated", read_repeated, METH_VARARGS,
     "read_repeated(frames, repeat, now_ms, newest_ms) -> (requests, batches by partition, three totals)"},
    {"encode_responses", encode_responses, METH_VARARGS,
     "encode_responses(pattern, requests, stored) -> bytes"},
    {"place_batches", place_batches, METH_VARARGS,
     "place_batches(buffer, position, batches, base_offset, leader_epoch, records) -> three lists"},
    {},
};

static PyModuleDef_Slot SLOTS[] = {
    {Py_mod_multiple_interpreters, Py_MOD_PER_INTERPRETER_GIL_SUPPORTED},
    {Py_mod_gil, Py_MOD_GIL_NOT_USED},
    {},
};

static struct PyModuleDef MODULE = {
    PyModuleDef_HEAD_INIT, .m_name = "_repeated", .m_methods = FUNCTIONS, .m_slots = SLOTS,
};

PyMODINIT_FUNC PyInit__repeated(void)
{
    return PyModuleDef_Init(&MODULE);
}
