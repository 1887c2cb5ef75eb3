"""The dependencies with which a route finds its tenant's document."""

from typing import Annotated
from uuid import UUID

from fastapi import Depends, HTTPException, Path

from examples.document_pipeline.database import Document, Session

Tenant = Annotated[str, Path(pattern=r"^[a-z0-9-]{1,63}$")]


def find_document(tenant: Tenant, document_id: UUID) -> Document:
    with Session() as session:
        document = session.get(Document, document_id)
    if document is None or document.tenant != tenant:
        raise HTTPException(404, "no such document")
    return document


OwnDocument = Annotated[Document, Depends(find_document)]
