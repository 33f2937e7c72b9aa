/* Compares the weights of workers for a key. weights.py is the specification: a test compares both. */

#include <Python.h>
#include <stdint.h>
#include <string.h>

constexpr int SEED_BYTES = sizeof(uint64_t);

static inline uint64_t weight(uint64_t hashed, const char *seeds, Py_ssize_t place)
{
    uint64_t seed;
    memcpy(&seed, seeds + place * SEED_BYTES, SEED_BYTES);
    uint64_t once = (hashed ^ seed) * UINT64_C(0x9E3779B97F4A7C15);
    return (once ^ once >> 32) * UINT64_C(0xD6E8FEB86659FD93);
}

static PyObject *heaviest(PyObject *, PyObject *args)
{
    unsigned long long hashed;
    const char *seeds;
    Py_ssize_t nbytes, found = 0;
    if (!PyArg_ParseTuple(args, "Ky#", &hashed, &seeds, &nbytes))
        return nullptr;
    if (nbytes < SEED_BYTES)
        return PyErr_Format(PyExc_ValueError, "there is no seed");
    uint64_t highest = 0;
    for (Py_ssize_t place = 0; place < nbytes / SEED_BYTES; place++) {
        uint64_t each = weight(hashed, seeds, place);
        if (each > highest) {
            highest = each;
            found = place;
        }
    }
    return PyLong_FromSsize_t(found);
}

static PyObject *is_heaviest(PyObject *, PyObject *args)
{
    unsigned long long hashed;
    const char *seeds;
    Py_ssize_t nbytes, own;
    if (!PyArg_ParseTuple(args, "Ky#n", &hashed, &seeds, &nbytes, &own))
        return nullptr;
    if (own < 0 || own >= nbytes / SEED_BYTES)
        return PyErr_Format(PyExc_IndexError, "there is no seed at this place");
    uint64_t own_weight = weight(hashed, seeds, own);
    for (Py_ssize_t place = 0; place < nbytes / SEED_BYTES; place++)
        if (weight(hashed, seeds, place) > own_weight)
            Py_RETURN_FALSE;
    Py_RETURN_TRUE;
}

static PyMethodDef FUNCTIONS[] = {
    {"heaviest", heaviest, METH_VARARGS, "heaviest(hashed, seeds) -> place"},
    {"is_heaviest", is_heaviest, METH_VARARGS, "is_heaviest(hashed, seeds, place) -> bool"},
    {},
};

static PyModuleDef_Slot SLOTS[] = {
    {Py_mod_multiple_interpreters, Py_MOD_PER_INTERPRETER_GIL_SUPPORTED},
    {Py_mod_gil, Py_MOD_GIL_NOT_USED},
    {},
};

static struct PyModuleDef MODULE = {
    PyModuleDef_HEAD_INIT, .m_name = "_weights", .m_methods = FUNCTIONS, .m_slots = SLOTS,
};

PyMODINIT_FUNC PyInit__weights(void)
{
    return PyModuleDef_Init(&MODULE);
}
