/* Reads Produce requests that repeat an earlier one with another batch, and encodes their responses. The loops of
   broker/repeated/produce.py and engine/log/recent.py, which say what the bytes mean.

   A request that differs in anything is left to the caller, and so is each batch that Kafka's checks might reject or
   change. So no error is raised for wrong bytes, and api/produce.py remains the specification: a test sends the same
   requests both ways.

   The bytes can come from an attacker: every length is compared with the remaining bytes before it is used. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

#include "_reading.h"

#define HEAD_BYTES 4         /* api key, version */
#define AROUND_AT 8          /* after the correlation id */
#define TAGS_BYTES 3         /* flexible versions: no tagged fields of partition, topic and request */
#define COPIED_BYTES_MAX 16384 /* a larger batch stays in its frame */
#define TOGETHER_BYTES_MAX 1048576 /* of several batches, because they share one call of Redis */

#define BATCH_BYTES_MIN 61
#define LENGTH_END 12
#define CRC_END 21
#define CODEC_BITS 0x07
#define FRESH_MS 60000
#define COUNT_READ 10000
#define RATIO_READ 50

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
    int flexible, keyed, codecs; /* keyed: each record must have a key; codecs: one bit for each that is allowed */
    Py_ssize_t bytes_max;
    int64_t now_ms, newest_ms, transactional_from;
} Repeat;

/* Find the batch of a request that repeats the earlier one. Returns NULL, without an error, if it does not. */
static const uint8_t *find_batch(const Repeat *repeat, const uint8_t *frame, Py_ssize_t nbytes, Py_ssize_t *size)
{
    Py_ssize_t around = PyBytes_GET_SIZE(repeat->around);
    const uint8_t *end = frame + nbytes, *at = frame + AROUND_AT + around;
    if (nbytes < AROUND_AT + around + 4 + BATCH_BYTES_MIN ||
        memcmp(frame, PyBytes_AS_STRING(repeat->head), HEAD_BYTES) != 0 ||
        memcmp(frame + AROUND_AT, PyBytes_AS_STRING(repeat->around), (size_t)around) != 0)
        return NULL;
    if (!repeat->flexible) {
        *size = read_i32(at);
        at += 4;
    } else {
        uint64_t value = 0;
        int shift = 0;
        for (;; at++, shift += 7) { /* there are more bytes than the longest size has */
            value |= (uint64_t)(*at & 0x7F) << shift;
            if (*at < 0x80)
                break;
            if (shift == 28)
                return NULL;
        }
        at++;
        end -= TAGS_BYTES;
        if (end[0] | end[1] | end[2])
            return NULL;
        *size = (Py_ssize_t)value - 1;
    }
    return *size == end - at ? at : NULL;
}

/* The checks of validation.py and api/produce.py. Returns 0 if they would reject or change the batch, or must read it
   in a thread. Returns -1 with an error set if the checksum could not be computed. */
static int is_correct(const Repeat *repeat, const uint8_t *batch, Py_ssize_t size)
{
    if (size < BATCH_BYTES_MIN || size > repeat->bytes_max || read_i32(batch + 8) != size - LENGTH_END ||
        batch[16] != 2 || read_i64(batch) != 0)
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
        int keyed;
        if (read_newest((Cursor){batch + BATCH_BYTES_MIN, batch + size}, count, first_ms, &newest_ms, &keyed) < 0) {
            PyErr_Clear();
            return 0;
        }
        if ((newest_ms < -1 ? -1 : newest_ms) != stated_ms || (repeat->keyed && !keyed))
            return 0;
    }
    PyObject *view = PyMemoryView_FromMemory((char *)batch + CRC_END, size - CRC_END, PyBUF_READ);
    PyObject *crc = view == NULL ? NULL : PyObject_CallOneArg(repeat->checksum, view);
    Py_XDECREF(view);
    if (crc == NULL)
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
    PyObject *part = whole == NULL ? NULL : PySequence_GetSlice(whole, batch - begin, batch - begin + size);
    Py_XDECREF(whole);
    return part;
}

static int append_new(PyObject *list, PyObject *value)
{
    int failed = value == NULL || PyList_Append(list, value) < 0;
    Py_XDECREF(value);
    return failed ? -1 : 0;
}

static PyObject *read_repeated(PyObject *Py_UNUSED(module), PyObject *args)
{
    Repeat repeat;
    PyObject *frames;
    long long now_ms, newest_ms, transactional_from;
    if (!PyArg_ParseTuple(args, "O!(SSppinLO)LL:read_repeated", &PyList_Type, &frames, &repeat.head, &repeat.around,
                          &repeat.flexible, &repeat.keyed, &repeat.codecs, &repeat.bytes_max, &transactional_from,
                          &repeat.checksum, &now_ms, &newest_ms))
        return NULL;
    if (PyBytes_GET_SIZE(repeat.head) != HEAD_BYTES) {
        PyErr_SetString(PyExc_ValueError, "a head is api key and version");
        return NULL;
    }
    repeat.now_ms = now_ms, repeat.newest_ms = newest_ms, repeat.transactional_from = transactional_from;
    PyObject *batches = PyList_New(0), *ids = PyList_New(0);
    Py_ssize_t total = 0;
    long long records = 0;
    int idempotent = 0;
    int correct = batches != NULL && ids != NULL ? 1 : -1;
    for (Py_ssize_t place = 0; correct > 0 && place < PyList_GET_SIZE(frames); place++) {
        PyObject *frame = PyList_GET_ITEM(frames, place);
        const uint8_t *begin;
        Py_ssize_t nbytes, size = 0;
        if (PyBytes_CheckExact(frame)) {
            begin = (const uint8_t *)PyBytes_AS_STRING(frame), nbytes = PyBytes_GET_SIZE(frame);
        } else if (PyByteArray_CheckExact(frame)) {
            begin = (const uint8_t *)PyByteArray_AS_STRING(frame), nbytes = PyByteArray_GET_SIZE(frame);
        } else {
            break; /* the reason to close the connection */
        }
        const uint8_t *batch = find_batch(&repeat, begin, nbytes, &size);
        if (batch == NULL)
            break;
        int has_producer = batch[43] < 0x80; /* then a call can be sent again, so the others need another one */
        total += size;
        if (place > 0 && (has_producer != idempotent || total > TOGETHER_BYTES_MAX))
            break;
        idempotent = has_producer;
        correct = is_correct(&repeat, batch, size);
        if (correct > 0) {
            records += read_i32(batch + 57);
            if (append_new(batches, keep(frame, begin, batch, size)) < 0 ||
                append_new(ids, PyLong_FromLong(read_i32(begin + HEAD_BYTES))) < 0)
                correct = -1;
        }
    }
    PyObject *found = correct < 0 ? NULL : Py_BuildValue("(OOL)", batches, ids, records);
    Py_XDECREF(batches);
    Py_XDECREF(ids);
    return found;
}

/* size i32 | correlation id i32 | before | base offset i64 | log append time i64 = -1 | log start offset i64 | after */
static PyObject *encode_responses(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *before, *after, *ids, *offsets;
    long long log_start;
    if (!PyArg_ParseTuple(args, "SSO!O!L:encode_responses", &before, &after, &PyList_Type, &ids, &PyList_Type, &offsets,
                          &log_start))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(ids), ahead = PyBytes_GET_SIZE(before), behind = PyBytes_GET_SIZE(after);
    Py_ssize_t size = 8 + ahead + 24 + behind;
    if (PyList_GET_SIZE(offsets) != count) {
        PyErr_SetString(PyExc_ValueError, "each request needs one offset");
        return NULL;
    }
    PyObject *joined = PyBytes_FromStringAndSize(NULL, count * size);
    uint8_t *to = joined == NULL ? NULL : (uint8_t *)PyBytes_AS_STRING(joined);
    for (Py_ssize_t place = 0; joined != NULL && place < count; place++) {
        long id = PyLong_AsLong(PyList_GET_ITEM(ids, place));
        long long offset = PyLong_AsLongLong(PyList_GET_ITEM(offsets, place));
        if (PyErr_Occurred()) {
            Py_CLEAR(joined);
            break;
        }
        to = write_big(write_big(to, (uint64_t)(size - 4), 4), (uint64_t)id, 4);
        to = (uint8_t *)memcpy(to, PyBytes_AS_STRING(before), (size_t)ahead) + ahead;
        to = write_big(write_big(write_big(to, (uint64_t)offset, 8), UINT64_MAX, 8), (uint64_t)log_start, 8);
        to = (uint8_t *)memcpy(to, PyBytes_AS_STRING(after), (size_t)behind) + behind;
    }
    return joined;
}

/* Copy neighbouring batches into `buffer`, with their offsets and leader epoch. Returns three lists with one number per
   batch: the position after it, the offset after it, and the records up to there. */
static PyObject *place_batches(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer buffer;
    PyObject *batches;
    Py_ssize_t at;
    long long offset, records;
    int epoch;
    if (!PyArg_ParseTuple(args, "w*nO!LiL:place_batches", &buffer, &at, &PyList_Type, &batches, &offset, &epoch,
                          &records))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(batches);
    PyObject *lists[3] = {PyList_New(count), PyList_New(count), PyList_New(count)};
    int failed = lists[0] == NULL || lists[1] == NULL || lists[2] == NULL;
    for (Py_ssize_t place = 0; !failed && place < count; place++) {
        Py_buffer batch;
        if (PyObject_GetBuffer(PyList_GET_ITEM(batches, place), &batch, PyBUF_SIMPLE) < 0) {
            failed = 1;
            break;
        }
        if (batch.len < BATCH_BYTES_MIN || at < 0 || at > buffer.len || batch.len > buffer.len - at) {
            PyErr_SetString(PyExc_ValueError, "a batch does not fit");
            failed = 1;
        } else {
            uint8_t *to = (uint8_t *)memcpy((uint8_t *)buffer.buf + at, batch.buf, (size_t)batch.len);
            write_big(write_big(write_big(to, (uint64_t)offset, 8), (uint64_t)(batch.len - LENGTH_END), 4),
                      (uint64_t)epoch, 4);
            at += batch.len, offset += read_i32(to + 23) + 1, records += read_i32(to + 57);
            long long numbers[3] = {at, offset, records};
            for (int each = 0; each < 3; each++) {
                PyObject *number = PyLong_FromLongLong(numbers[each]);
                failed |= number == NULL;
                PyList_SET_ITEM(lists[each], place, number);
            }
        }
        PyBuffer_Release(&batch);
    }
    PyBuffer_Release(&buffer);
    PyObject *placed = failed ? NULL : PyTuple_Pack(3, lists[0], lists[1], lists[2]);
    for (int each = 0; each < 3; each++)
        Py_XDECREF(lists[each]);
    return placed;
}

static PyMethodDef FUNCTIONS[] = {
    {"read_repeated", read_repeated, METH_VARARGS,
     "read_repeated(frames, repeat, now_ms, newest_ms) -> (batches, correlation ids, number of records)"},
    {"encode_responses", encode_responses, METH_VARARGS,
     "encode_responses(before, after, correlation_ids, base_offsets, log_start_offset) -> bytes"},
    {"place_batches", place_batches, METH_VARARGS,
     "place_batches(buffer, position, batches, base_offset, leader_epoch, records) -> three lists"},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef_Slot SLOTS[] = {
#ifdef Py_mod_multiple_interpreters
    {Py_mod_multiple_interpreters, Py_MOD_PER_INTERPRETER_GIL_SUPPORTED},
#endif
#ifdef Py_mod_gil
    {Py_mod_gil, Py_MOD_GIL_NOT_USED},
#endif
    {0, NULL},
};

static struct PyModuleDef MODULE = {
    PyModuleDef_HEAD_INIT, .m_name = "_repeated", .m_methods = FUNCTIONS, .m_slots = SLOTS,
};

PyMODINIT_FUNC PyInit__repeated(void)
{
    return PyModuleDef_Init(&MODULE);
}
