"""Flask-SQLAlchemy, with the manual's middleware."""

from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from importer import URL, add_session_tasks

from tq import App

site = Flask(__name__)
site.config["SQLALCHEMY_DATABASE_URI"] = URL
db = SQLAlchemy(site)
app = App()


@app.middleware
def with_app_context(call, ctx):
    with site.app_context():
        return call()


add_session_tasks(app.task, db.session)
