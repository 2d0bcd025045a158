"""Named entities: the conditional random field, the features of words, and what is counted."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import product
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from support.jobs import SingleAgent
from support.small_bert import write_bert
from torch import Tensor

from stretto import workloads
from stretto.errors import DataError
from stretto.workloads import entities, ner
from stretto.workloads.base import IGNORED
from stretto.workloads.taggers import crf_loss, most_likely_tags, shape
from stretto.workloads.train import evaluate, train
from stretto.workloads.type_metrics import TypeMetrics

TEXT = "Anna B-PER\nvisits O\nParis B-LOC\n\nParis B-LOC\nis O\nlarge O\n\nAnna B-PER\nMay I-PER\nsleeps O\n\n"


def score(potentials: Tensor, tags: tuple[int, ...]) -> Tensor:
    """Returns the score of the tags of one sentence; the tag before the first word is 0."""
    return torch.stack([potentials[i, a, b] for i, (a, b) in enumerate(zip((0, *tags), tags, strict=False))]).sum()


def test_the_crf_agrees_with_the_enumeration_of_all_tags() -> None:
    potentials = torch.randn(1, 4, 3, 3, generator=torch.Generator().manual_seed(0))
    paths = list(product(range(3), repeat=4))
    scores = torch.stack([score(potentials[0], path) for path in paths])
    assert most_likely_tags(potentials).tolist() == [list(paths[scores.argmax()])]
    loss = crf_loss(potentials, torch.tensor([paths[17]]))
    torch.testing.assert_close(loss, scores.logsumexp(0) - scores[17])


@pytest.mark.parametrize("model", ["strict-bilstm-crf", "bilstm-crf", "transformer"])
def test_a_sentence_has_the_same_loss_and_tags_beside_longer_ones(model: str, tmp_path: Path) -> None:
    data = ner.WORKLOAD.load(written(tmp_path, TEXT + "a O\n" * 9 + "\n" + TEXT))
    torch.manual_seed(0)
    tagger = ner.WORKLOAD.model(model, **data.model_arguments).eval()
    x, y = data.batch(*data.train)
    alone, together = tagger(x[:1]), tagger(x)
    assert alone.shape[1] == 3 and together.shape[1] == 9
    torch.testing.assert_close(alone[0], together[0, :3])
    torch.testing.assert_close(crf_loss(tagger(x[:3]), y[:3]) * 3 + crf_loss(tagger(x[3:]), y[3:]) * (len(x) - 3),
                               crf_loss(together, y) * len(x))  # fmt: skip
    assert entities.is_correct(together, y).shape == y.shape


def test_the_default_model_continues_only_entities_that_have_begun(tmp_path: Path) -> None:
    data = ner.WORKLOAD.load(written(tmp_path, TEXT))
    tagger = ner.WORKLOAD.model(ner.WORKLOAD.default_model, **data.model_arguments).eval()
    tagger.scores.weight.data.zero_()
    tagger.scores.bias.data = torch.tensor([0.0, 0.0, 0.0, 1.0, 5.0])  # each word alone would be I-PER
    assert most_likely_tags(tagger(data.batch(*data.test)[0])).tolist() == [[3, 4, 4]]


def test_the_default_model_hides_half_of_the_known_names_in_training(tmp_path: Path) -> None:
    data = ner.WORKLOAD.load(written(tmp_path, TEXT * 3))
    tagger, seen = ner.WORKLOAD.model(ner.WORKLOAD.default_model, **data.model_arguments), list[Tensor]()
    tagger.features.words.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0] == 1))
    x = data.batch(*data.train)[0][:1].repeat(400, 1, 1)
    torch.manual_seed(0)
    tagger(x), tagger.eval()(x)
    assert seen[0].float().mean(0).tolist() == pytest.approx([0.5, 0, 0.5], abs=0.1) and not seen[1].any()


def written(folder: Path, text: str, name: str = "own.txt") -> Path:
    (folder / name).write_text(text, encoding="utf-8")
    return folder / name


def test_entities_count_only_with_the_right_words_and_type() -> None:
    # Types a and b: O is 0, B-a 1, I-a 2, B-b 3, I-b 4.
    truth = torch.tensor([[1, 2, 0, 3, 1, 2], [0, 1, 2, IGNORED, IGNORED, IGNORED]])
    found = torch.tensor([[1, 2, 0, 1, 1, 0], [0, 2, 2, 2, 2, 2]])
    potentials = torch.nn.functional.one_hot(found, 5).float().unsqueeze(2).expand(-1, -1, 5, -1)
    assert entities.count_entities(potentials, truth) == (2, 4, 4)
    assert entities.f1((2, 4, 8)) == {"F1": pytest.approx(1 / 3), "precision": 0.5, "recall": 0.25}


def random_tags(draw: random.Random, prefixes: str, length: int) -> list[str]:
    """Returns tags in any order, also in one that no scheme allows."""
    return draw.choices(["O", "O", *(f"{a}-{b}" for a in prefixes for b in ("LOC", "PER", "work-of-art"))], k=length)


@pytest.mark.slow
@pytest.mark.parametrize("prefixes", ["BI", "BIES"])
def test_each_type_has_the_metrics_of_seqeval(prefixes: str, tmp_path: Path) -> None:
    seqeval = pytest.importorskip("seqeval.metrics", reason="pip install seqeval")
    draw = random.Random(0)
    truth = [random_tags(draw, prefixes, draw.randint(1, 9)) for _ in range(300)]
    found = [[tag if tag[0] in "BI" and draw.random() < 0.8 else random_tags(draw, "BI", 1)[0] for tag in row]
             for row in truth]  # fmt: skip
    text = "\n".join("".join(f"word {tag}\n" for tag in row) for row in truth)
    written(tmp_path, "a B-unseen\n", "own.train"), written(tmp_path, text, "own.test")
    data = ner.WORKLOAD.load(tmp_path)
    names, rows = entities.tag_names(data.metadata["types"]), iter(found)

    class Tagger(torch.nn.Module):
        def forward(self, x: Tensor) -> Tensor:
            tags = [[*map(names.index, next(rows)), *[0] * 9][: x.shape[1]] for _ in x]
            return torch.eye(len(names))[torch.tensor(tags)].unsqueeze(2).expand(-1, -1, len(names), -1)

    ours = evaluate(SingleAgent(), ner.WORKLOAD, Tagger(), data.test, data)
    theirs = seqeval.classification_report(truth, found, output_dict=True)
    assert set(ours.by_type) == {name for name in theirs if not name.endswith(" avg")}
    for kind, values in (*ours.by_type.items(), ("micro avg", ours.metrics)):
        assert values == pytest.approx({name: theirs[kind][name.replace("F1", "f1-score")] for name in values})
        assert 0.1 < values["F1"] < 0.9


def test_the_metrics_of_each_type_cover_the_parts_of_all_agents(tmp_path: Path) -> None:
    data = ner.WORKLOAD.load(written(tmp_path, TEXT))
    other = torch.tensor([[0.0, 0, 0], [1, 2, 4]])
    agent = Mock(gather=lambda own: [own, other, other])
    assert TypeMetrics(ner.WORKLOAD, data).of_all_agents(agent) == {
        "PER": {"F1": pytest.approx(1 / 3), "precision": 0.5, "recall": 0.25, "support": 8}
    }


def test_an_entity_at_the_division_of_a_long_sentence_counts_once(tmp_path: Path) -> None:
    written(tmp_path, TEXT, "own.train")
    written(tmp_path, "a O\n" * 127 + "Anna B-PER\nMay I-PER\nsleeps O\n", "own.test")
    data = ner.WORKLOAD.load(tmp_path)
    rows = [row[row != IGNORED].tolist() for row in data.batch(*data.test)[1]]
    assert [list(entities.entities(row)) for row in rows] == [[(1, 127, 129)], []]


def test_a_folder_can_have_the_files_of_conll_2003(tmp_path: Path) -> None:
    for name, text in {"eng.train": TEXT * 2, "eng.testa": "a O\n", "eng.testb": TEXT}.items():
        written(tmp_path, text.replace(" ", " NNP I-NP "), name)
    data = ner.WORKLOAD.load(tmp_path)
    assert (len(data.train[1]), len(data.test[1])) == (6, 3)
    assert data.metadata["types"] == ["LOC", "PER"] and data.batch(*data.development)[1].tolist() == [[0]]
    assert data.batch(*data.train)[1][2].tolist() == [3, 4, 0]


def test_types_that_only_the_test_data_have_are_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    written(tmp_path, TEXT, "own.train")
    written(tmp_path, "Anna B-PER\nbuys O\nZorbex B-PRODUCT\n", "own.test")
    data = ner.WORKLOAD.load(tmp_path)
    assert (len(data.train[1]), len(data.test[1])) == (3, 1)
    assert "own.test: only the test data have entities of the type PRODUCT" in capsys.readouterr().err
    assert data.baseline().value == pytest.approx(2 / 3)  # Anna is found, and nothing else


def test_a_long_sentence_does_not_pad_the_others(tmp_path: Path) -> None:
    data = ner.WORKLOAD.load(written(tmp_path, "a O\n" * 100 + "\n" + TEXT))
    assert len(data.inputs.values) == len(data.targets.values) == 109
    assert data.batch(*data.test)[1].shape == (1, 3)


def test_predictions_keep_the_columns_of_a_file_with_comments(tmp_path: Path) -> None:
    path = written(tmp_path, "# id s1\n" + TEXT.replace(" ", " _ _ ").replace("\n\n", "\n\n# id s2\n", 1))
    data = ner.WORKLOAD.load(path)
    rows = list(ner.predict(ner.WORKLOAD.model("bilstm-crf", **data.model_arguments), path, data.metadata))
    assert [row["sentence"] for row in rows] == [1, 1, 1, 2, 2, 2, 3, 3, 3]
    assert list(rows[0].values())[:-1] == [1, "Anna", "_", "_", "B-PER"]


def test_words_are_known_in_any_case_and_their_shapes_differ(tmp_path: Path) -> None:
    metadata = ner.WORKLOAD.load(written(tmp_path, TEXT)).metadata
    known, upper, new = ner.encode_words([["Paris", "PARIS", "Rome"]], metadata).values[:, :2].tolist()
    assert known[0] == upper[0] != new[0] == 1
    assert known[1] == new[1] != upper[1]
    assert len({shape(word) for word in ("a", "A", "Ab", "AB", "a1", "12", "...")}) == 7


def test_a_model_that_was_saved_without_patterns_still_tags(tmp_path: Path) -> None:
    data = ner.WORKLOAD.load(written(tmp_path, TEXT))
    arguments, metadata = (
        {k: v for k, v in x.items() if k != "patterns"} for x in (data.model_arguments, data.metadata)
    )
    rows = list(ner.predict(ner.WORKLOAD.model("bilstm-crf", **arguments), tmp_path / "own.txt", metadata))
    assert [row["word"] for row in rows[:3]] == ["Anna", "visits", "Paris"]


def test_long_sentences_are_divided(tmp_path: Path) -> None:
    data = ner.WORKLOAD.load(written(tmp_path, "a O\n" * 300 + "\n" + TEXT))
    lengths = [int(row.ne(IGNORED).sum()) for split in (data.train, data.test) for row in data.batch(*split)[1]]
    assert sorted(lengths) == [3, 3, 3, 44, 128, 128]


def test_a_file_without_entities_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"own.txt has no entities for training"):
        ner.WORKLOAD.load(written(tmp_path, "a O\n\nb O\n\n"))
    with pytest.raises(DataError, match=r"own.txt.*too few for training and testing"):
        ner.WORKLOAD.load(written(tmp_path, "a B-x\n"))


def recording(trained: list[torch.nn.Module]) -> SingleAgent:
    """Returns an agent that adds the model to ``trained``."""

    class Agent(SingleAgent):
        def prepare(self, model: torch.nn.Module, *rest: object, **options: object) -> tuple[object, ...]:
            trained.append(model)
            return (model, *rest)

    return Agent()


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("model", ["strict-bilstm-crf", "bilstm-crf", "transformer"])
def test_entities_of_a_file_are_learned_and_predicted(model: str, tmp_path: Path) -> None:
    path, trained = written(tmp_path, TEXT * 20), list[torch.nn.Module]()
    outcome = train(recording(trained), workloads.get("ner"), model, data=path, epochs=12, batch_size=8)
    assert outcome.metrics["F1"] > 0.9 and outcome.accuracy > 0.9
    new = written(tmp_path, "Anna visits Paris.\n", "new.txt")
    rows = list(ner.predict(trained[0], new, ner.WORKLOAD.load(path).metadata))
    assert [row["word"] for row in rows] == ["Anna", "visits", "Paris", "."]
    assert [row["prediction"] for row in rows][:3] == ["B-PER", "O", "B-LOC"]


def test_word_vectors_beside_the_training_file_are_the_initial_embedding(tmp_path: Path) -> None:
    path = written(tmp_path, TEXT)
    written(tmp_path, "the 1 2 3\nParis 4 5 6\nanna 7 8 9\nRome 1 1 1\n", "glove.tiny.txt")
    data = ner.WORKLOAD.load(tmp_path)
    assert data.metadata["words"][-2:] == ["the", "rome"]
    trained: list[torch.nn.Module] = []
    train(recording(trained), ner.WORKLOAD, "bilstm-crf", data=path, epochs=1)
    table = dict(
        zip(data.metadata["words"], trained[0].state_dict()["features.words.weight"][2:].tolist(), strict=True)
    )
    assert table["paris"] == pytest.approx([4, 5, 6], abs=0.1) and table["the"] == [1, 2, 3]
    written(tmp_path, "the 1 2 3\nParis 4 5\n", "glove.tiny.txt")
    with pytest.raises(DataError, match=r"glove.tiny.txt, line 2: expected a word and 3 numbers"):
        ner.WORKLOAD.load(path)


@pytest.mark.slow
@pytest.mark.xdist_group("frameworks")  # (for its import of transformers)
def test_a_pretrained_model_tags_words_of_several_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("transformers")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    model = write_bert(tmp_path / "bert", ["anna", "par", "##is", "is", "large", "visits", "may"])
    path, trained = written(tmp_path, TEXT * 20), list[torch.nn.Module]()
    workload = replace(workloads.get("ner").with_model(model), lr=1e-2)
    data = workload.load(path)
    x, _ = data.batch(*data.train)
    assert x[1].tolist() == [[2, 1], [10, 2], [5, 1], [7, 2], [8, 2], [3, 1]]  # [CLS] par ##is is large [SEP]
    tagger = workload.model(model, **data.model_arguments).eval()
    torch.testing.assert_close(tagger(x[:1])[0], tagger(torch.cat([x[:1], x[-1:]]))[0])
    outcome = train(recording(trained), workload, model, data=path, epochs=4, batch_size=8)
    assert outcome.metrics["F1"] > 0.9
    rows = list(workload.predict(trained[0], written(tmp_path, "Anna visits Paris", "new.txt"), data.metadata))
    assert [row["prediction"] for row in rows] == ["B-PER", "O", "B-LOC"]


def test_each_predicted_entity_begins_with_b(tmp_path: Path) -> None:
    def model(x: torch.Tensor) -> torch.Tensor:
        """Returns potentials by which each word is inside of a person."""
        return torch.eye(3)[2].expand(1, x.shape[1], 3, 3)

    known = {"types": ["PER"], "words": [], "characters": ""}
    rows = ner.predict(Mock(side_effect=model), written(tmp_path, "Anna Maier\n", "new.txt"), known)
    assert [row["prediction"] for row in rows] == ["B-PER", "I-PER"]
