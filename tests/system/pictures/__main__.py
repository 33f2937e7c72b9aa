"""Draw the Grafana dashboards for some scenarios. Those without a recording are first recorded, in ten minutes.

Workers, services, Redis and Prometheus are real, and the panels are Grafana's own components from npm. Grafana's server
is not: loader.py and the folder `page` stand in for it, so links are drawn but cannot be followed.
"""

import argparse
import json
import shutil
import sys
from pathlib import Path

from playwright.sync_api import Page

from tests.support.programs import ROOT
from tests.system.pictures.browser import build_page, find_chromium, open_page, take_picture
from tests.system.pictures.loader import DashboardError, Loader, unfold
from tests.system.pictures.recording import is_recorded, read_period, record, serving
from tests.system.pictures.scenarios import SCENARIOS

DASHBOARDS = {path.stem: path for path in sorted((ROOT / "grafana" / "dashboards").glob("*.json"))}
BUILD = ROOT / "build" / "pictures"


def parse_variable(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals:
        raise argparse.ArgumentTypeError(f"write NAME=VALUE, such as group=billing, and not {text}")
    return name, value


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.system.pictures", description=__doc__)
    parser.add_argument("-s", "--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS), help="default: all")
    parser.add_argument(
        "-d", "--dashboards", nargs="+", choices=DASHBOARDS, default=list(DASHBOARDS), help="default: all"
    )
    parser.add_argument("--var", action="append", type=parse_variable, default=[], help="a variable: group=billing")
    parser.add_argument(
        "--whole", action="store_true", help="draw all panels, with all rows open, not the first screen"
    )
    parser.add_argument("--record", action="store_true", help="record again, after a change of metrics or alerts")
    parser.add_argument("--cache", type=Path, default=BUILD / "cache", help="the folder of recordings and npm packages")
    parser.add_argument("--out", type=Path, default=BUILD, help="the folder for SCENARIO/DASHBOARD.png")
    return parser.parse_args()


def draw_scenario(page: Page, scenario: str, arguments: argparse.Namespace) -> int:
    """Draw the chosen dashboards, and return how many of them have an error."""
    recording = arguments.cache / scenario
    period = read_period(recording)
    folder = arguments.out / scenario
    folder.mkdir(parents=True, exist_ok=True)
    error_count = 0
    with serving(recording) as prometheus:
        for name in arguments.dashboards:
            path = folder / (f"{name}-whole.png" if arguments.whole else f"{name}.png")
            path.unlink(missing_ok=True)
            try:
                loader = Loader(prometheus, period, chosen=dict(arguments.var))
                dashboard = loader.load(json.loads(DASHBOARDS[name].read_text()))
                take_picture(page, unfold(dashboard) if arguments.whole else dashboard, path, whole=arguments.whole)
            except DashboardError as error:
                print(f"{path}: {error}", file=sys.stderr)
                error_count += 1
            else:
                print(path)
    return error_count


def main() -> None:
    arguments = parse_arguments()
    if not (find_chromium() and shutil.which("npm") and shutil.which("prometheus")):
        sys.exit("Drawing needs Chromium, npm and Prometheus. Fix: apt install chromium npm prometheus")
    build_page(arguments.cache / "page")
    missing = [name for name in arguments.scenarios if arguments.record or not is_recorded(arguments.cache / name)]
    if missing:
        print(f"recording {', '.join(missing)}", flush=True)
        record(arguments.cache, missing)
    with open_page(arguments.cache / "page") as page:
        error_count = sum(draw_scenario(page, scenario, arguments) for scenario in arguments.scenarios)
    sys.exit(1 if error_count else 0)


if __name__ == "__main__":
    main()
