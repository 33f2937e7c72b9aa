"""One process of a service. A variable has its deployment, so that commands can load `app`, too."""

import json
import logging
import os
import threading

from tests.system.faults.restores.services import DEPLOYMENT_VARIABLE, SERVICES, Deployment

deployment = Deployment(**json.loads(os.environ[DEPLOYMENT_VARIABLE]))
service = SERVICES[deployment.service](deployment)
app = service.app

if __name__ == "__main__":
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(message)s")
    threading.Thread(target=service.work_beside_app, daemon=True).start()
    service.history.add("process", "begin")
    app.run()
