"""The console: web pages that show topics, messages, groups and dead letters, and change them if that is allowed.

    browser ─► HTTP port of a worker ─► ConsoleProcess ─► application ─► engine ─► Redis
               broker/http/server.py    hosting/          app.py

The pages run in a process of their own, because a search needs much CPU time, and clients of the worker must not wait
for it. `redbroker console` runs the same application without a worker.

    app.py            the routes, errors, and headers of all responses
    access.py         who may see and change what
    rendering.py      templates; faults.py has the look of errors, listing.py that of lists
    pages/            one module per page; checkup.py runs the checks of `redbroker doctor` for the overview
    search/           reads and searches a topic in both directions
    hosting/          the process of the console, and how a worker passes requests to it
    values.py         how JSON, text and other bytes look
    history.py        rates and lag of the last hour
    problem_report.py the problems that a user may see, with their colours and pages
    templates/        HTML (Jinja); each page is complete without JavaScript
    static/           styles, and scripts that update parts of a page; nothing is loaded from another host
"""
