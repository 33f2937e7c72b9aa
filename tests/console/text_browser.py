"""A browser without scripts and styles, which follows the links of the console and sends its forms.

A page costs Chromium many times as much processor time. So CI uses Chromium only for scripts and layout.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from html.parser import HTMLParser

import httpx

from tests.console.users import plain, text_of
from tests.support.console import QUICK, Site

Attributes = dict[str, str]


@dataclass
class Form:
    """A form as the page has filled it. A checkbox that is not checked has the value None."""

    attributes: Attributes
    values: dict[str, str | None] = field(default_factory=dict)
    buttons: dict[str, Attributes] = field(default_factory=dict)
    typed: dict[str, str] = field(default_factory=dict)
    """The type of each field in which a person can type."""
    choices: list[tuple[str, str]] = field(default_factory=list)
    """The name and the value of each option of its lists."""


class Page(HTMLParser):
    """The links and the forms of a page. Of several links with the same text, it has the last."""

    def __init__(self, markup: str) -> None:
        super().__init__()
        self.links: dict[str, str] = {}
        self.targets: list[str] = []
        self.forms: list[Form] = []
        self._attributes: dict[str, Attributes] = {}
        self._texts: dict[str, str] = {}
        self.feed(markup)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: value or "" for name, value in attrs}
        if tag in ("input", "textarea") and attributes.get("type") not in ("hidden", "checkbox", "radio"):
            self.forms[-1].typed[attributes["name"]] = attributes.get("type", "text")
        if tag == "form":
            self.forms.append(Form(attributes))
        elif tag == "input" and attributes.get("type") == "checkbox":
            self.forms[-1].values[attributes["name"]] = (
                attributes.get("value", "on") if "checked" in attributes else None
            )
        elif tag == "input" and attributes.get("type") == "radio":
            if "checked" in attributes or attributes["name"] not in self.forms[-1].values:
                self.forms[-1].values[attributes["name"]] = attributes["value"] if "checked" in attributes else None
        elif tag == "input":
            self.forms[-1].values[attributes["name"]] = attributes.get("value", "")
        elif tag in ("a", "button", "option", "select", "textarea"):
            self._attributes[tag] = attributes
            self._texts[tag] = ""

    def handle_data(self, data: str) -> None:
        for tag in self._texts:
            self._texts[tag] += data

    def handle_endtag(self, tag: str) -> None:
        if tag not in self._texts:
            return
        text = self._texts.pop(tag)
        attributes = self._attributes[tag]
        if tag == "a":
            self.links[attributes.get("aria-label", plain(text))] = attributes.get("href", "")
            self.targets.append(attributes.get("href", ""))
        elif tag == "button" and self.forms:
            self.forms[-1].buttons.setdefault(plain(text), attributes)
        elif tag == "textarea":
            self.forms[-1].values[attributes["name"]] = text.removeprefix("\n")
        elif tag == "option":
            name = self._attributes["select"]["name"]
            self.forms[-1].choices.append((name, attributes.get("value", text)))
            if "selected" in attributes or name not in self.forms[-1].values:
                self.forms[-1].values[name] = attributes.get("value", text)


class TextBrowser:
    """Shows one page of a console at a time. `text` is that page without its tags."""

    response: httpx.Response

    def __init__(self, site: Site, path: str, headers: Mapping[str, str] | None = None) -> None:
        self._site = site
        self._headers = {"Origin": site.url, "Sec-Fetch-Site": "same-origin", **(headers or {})}
        self.open(path)

    @property
    def text(self) -> str:
        return text_of(self.response)

    @property
    def path(self) -> str:
        return self.response.url.path

    def open(self, path: str) -> None:
        """Load a page, which must exist."""
        self._load("GET", httpx.URL(self._site.url).join(path))
        assert self.response.status_code == 200, self.text

    def follow(self, link: str) -> None:
        """Click the last link with this text."""
        self.open(str(self.response.url.join(Page(self.response.text).links[link])))

    def find_form(self, button: str) -> Form:
        """Return the first form that has a button with this text."""
        forms = [form for form in Page(self.response.text).forms if button in form.buttons]
        assert forms, f"there is no button {button!r}: {self.text}"
        return forms[0]

    def submit(self, button: str, /, **changes: str | None) -> None:
        """Change these fields of a form, and click its button. None unchecks a checkbox."""
        form = self.find_form(button)
        assert changes.keys() <= form.values.keys(), form
        values = {name: value for name, value in (form.values | changes).items() if value is not None}
        clicked = form.buttons[button]
        if "name" in clicked:
            values[clicked["name"]] = clicked.get("value", "")
        action = self.response.url.join(clicked.get("formaction") or form.attributes.get("action", ""))
        if form.attributes.get("method") == "post":
            self._load("POST", action, values)
        else:
            self._load("GET", action.copy_with(params=values))

    def _load(self, method: str, url: httpx.URL, values: Mapping[str, str] | None = None) -> None:
        self.response = httpx.request(method, url, data=values, headers=self._headers, follow_redirects=True, **QUICK)
