"""An editor's requests to a Wagtail site, and what the site has stored. Run by `manage.py shell`."""

import io
import json
from pathlib import Path

from django.contrib.auth.models import User
from django.core.files.uploadedfile import SimpleUploadedFile
from django.test import Client
from home.models import HomePage
from PIL import Image as Picture
from wagtail.images.models import Image
from wagtail.models import Page, ReferenceIndex


def publish(count, *titles):
    """Upload an image, and publish each page under every title in turn. Save the responses' statuses."""
    client = Client(raise_request_exception=False)
    client.force_login(User.objects.create_superuser("editor"))
    Picture.new("RGB", (8, 8)).save(png := io.BytesIO(), "PNG")
    upload = {"title": "Logo", "file": SimpleUploadedFile("logo.png", png.getvalue())}
    statuses = [client.post("/admin/images/add/", upload).status_code]
    home, image = HomePage.objects.get(), Image.objects.get()
    for number in range(count):
        slug = f"page-{number}"
        for title in titles:
            page = Page.objects.filter(slug=slug).first()
            path = f"{page.pk}/edit" if page else f"add/home/homepage/{home.pk}"
            form = {"title": title, "slug": slug, "image": image.pk, "action-publish": "action-publish"}
            statuses.append(client.post(f"/admin/pages/{path}/", form).status_code)
    Path("statuses.json").write_text(json.dumps(statuses))


def report(*titles):
    references = ReferenceIndex.get_references_to(Image.objects.get())
    stored = {
        "references": references.count(),
        "found": [len(Page.objects.live().search(title)) for title in titles],
    }
    Path("stored.json").write_text(json.dumps(stored))
