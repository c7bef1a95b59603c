/* The Python frames of a thread that calls a verb with the GIL, as pyverbs does.
 *
 * The symbols are weak, and Python has them all from 3.10 on. */
#include "origins.h"

#include <stdio.h>

#define PYTHON __attribute__((weak, visibility("default")))
PYTHON int PyGILState_Check(void), PyGC_Disable(void), PyGC_Enable(void);
PYTHON void *PyThreadState_GetDict(void), *PyThreadState_Get(void);
PYTHON void *PyThreadState_GetFrame(void *thread), *PyFrame_GetBack(void *frame);
PYTHON void *PyFrame_GetCode(void *frame), *PyObject_GetAttrString(void *object, const char *name);
PYTHON int PyFrame_GetLineNumber(void *frame);
PYTHON const char *PyUnicode_AsUTF8AndSize(void *text, void *size);
PYTHON void PyErr_Fetch(void **, void **, void **), PyErr_Restore(void *, void *, void *);
PYTHON void Py_DecRef(void *object);

enum { PYTHON_FRAMES = 8 };

/* The code object keeps the text alive. */
static const char *text_of(void *code, const char *name)
{
    void *text = PyObject_GetAttrString(code, name);
    const char *bytes = text ? PyUnicode_AsUTF8AndSize(text, NULL) : NULL;

    Py_DecRef(text);
    return bytes ?: "?";
}

static size_t write_frames(char *text, size_t room)
{
    void *frame = PyThreadState_GetFrame(PyThreadState_Get());
    size_t used = 0;

    for (int count = 0; frame && count < PYTHON_FRAMES; count++) {
        void *code = PyFrame_GetCode(frame), *caller = PyFrame_GetBack(frame);
        size_t more = snprintf(text + used, room - used, "py %s at %s:%d\n",
                               text_of(code, "co_name"), text_of(code, "co_filename"),
                               PyFrame_GetLineNumber(frame));
        Py_DecRef(code);
        Py_DecRef(frame);
        frame = caller;
        if (more >= room - used)
            break;
        used += more;
    }
    Py_DecRef(frame);
    text[used] = 0;
    return used;
}

size_t kv_python_frames(char *text, size_t room)
{
    void *kind, *error, *traceback;

    if (!PyGC_Disable || !PyGILState_Check() || !PyThreadState_GetDict())
        return 0;
    bool collects = PyGC_Disable(); /* a finaliser would call a verb under this one's locks */
    PyErr_Fetch(&kind, &error, &traceback);
    size_t used = write_frames(text, room);
    PyErr_Restore(kind, error, traceback);
    if (collects)
        PyGC_Enable();
    return used;
}
