"""A tagger. Flair's samples are objects. It makes a new loader for each epoch, and its schedule from len(dataset)."""

import tiny
from flair.datasets import ColumnCorpus
from flair.embeddings import OneHotEmbeddings
from flair.models import SequenceTagger
from flair.trainers import ModelTrainer

corpus = ColumnCorpus("tagged", {0: "text", 1: "pos"})
embeddings = OneHotEmbeddings.from_corpus(corpus, min_freq=1, embedding_length=8)
model = SequenceTagger(embeddings, corpus.make_label_dictionary("pos"), "pos", hidden_size=8)
ModelTrainer(model, corpus).fine_tune("out", learning_rate=0.01, mini_batch_size=4, max_epochs=tiny.EPOCHS)
tiny.show(model.state_dict())
